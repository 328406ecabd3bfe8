//! `conveyor-raft import`, from a stand-in for Conveyor's router with the habits of its releases.

use std::collections::BTreeMap;
use std::fs;
use std::sync::{Arc, Mutex};

use conveyor_raft::proto::conveyor_etl::checkpoint::*;
use conveyor_raft::proto::conveyor_etl::common::{ServiceIdentity, Watermark};
use conveyor_raft::proto::conveyor_etl::registry::{ListServicesResponse, RegisteredService};
use prost::Message;
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::transport::server::{Server, TcpIncoming};
use tonic::{Request, Response, Status};

use crate::common::processes::{Site, stderr, stdout};
use crate::files::windows;
use crate::node::{exits, json, single};

#[derive(Clone, Default)]
struct Old {
    /// The release with its own Raft: names begin with `conveyor.`, it lists no sources, returns no watermarks, and
    /// answers with nothing while its state is locked.
    early: bool,
    /// Of every partition.
    offset: u64,
    /// By how much offsets rise with each call.
    rising: u64,
    checkpoint: Vec<u8>,
    calls: u32,
}

impl Old {
    fn has(&self, found: bool) -> bool {
        found && !(self.early && self.calls.is_multiple_of(2))
    }

    fn offsets(&self, source: &str, partitions: impl Iterator<Item = u32>) -> BTreeMap<String, PartitionOffsets> {
        let offsets = partitions.map(|partition| (partition, self.offset)).collect();
        [(source.to_owned(), PartitionOffsets { offsets })].into()
    }

    fn watermarks(&self, prefix: &str) -> Vec<Watermark> {
        let all = [("orders", 5), ("orders-eu", 6)].into_iter();
        let found = all.filter(|(source, _)| !self.early && source.starts_with(prefix));
        let watermark = |(source, position): (&str, u64)| Watermark {
            source_id: source.to_owned(),
            position,
            ..Watermark::default()
        };
        found.map(watermark).collect()
    }

    async fn answer(self, call: http::Request<Body>) -> http::Response<Body> {
        let package = if self.early { "/conveyor." } else { "/conveyor_etl." };
        let method = call.uri().path().strip_prefix(package).unwrap_or_default();
        match method.trim_start_matches("checkpoint.CheckpointService/") {
            "registry.ServiceRegistry/ListServices" => unary(call, |()| Some(services())).await,
            "GetSourceOffset" => unary(call, |asked| self.source(&asked)).await,
            "GetGroupOffsets" => unary(call, |asked| self.group(&asked)).await,
            "GetCheckpoint" => unary(call, |asked| self.checkpoint(&asked)).await,
            "GetWatermark" => {
                let answer = |asked: GetWatermarkRequest| GetWatermarkResponse {
                    watermarks: self.watermarks(&asked.source_id),
                    global_watermark: Some(Watermark::default()),
                };
                unary(call, |asked| Some(answer(asked))).await
            }
            "GetPipelineCheckpoints" => {
                let all = GetPipelineCheckpointsResponse {
                    source_offsets: self.offsets("clicks", 0..60),
                    watermarks: self.watermarks(""),
                    service_checkpoints: Vec::new(),
                };
                unary(call, |()| (!self.early).then(|| all.clone())).await
            }
            _ => Status::unimplemented("").into_http(),
        }
    }

    fn source(&self, asked: &GetOffsetRequest) -> Option<GetOffsetResponse> {
        let known = ["orders", "clicks"].contains(&asked.source_id.as_str());
        self.has(known).then(|| GetOffsetResponse {
            offsets: (0..60).map(|partition| (partition, self.offset)).collect(),
            timestamps: BTreeMap::new(),
        })
    }

    fn group(&self, asked: &GetGroupOffsetsRequest) -> Option<GetGroupOffsetsResponse> {
        let source_offsets = self.offsets("orders", 0..2);
        self.has(asked.group_id == "maskers").then_some(GetGroupOffsetsResponse { source_offsets })
    }

    fn checkpoint(&self, asked: &GetCheckpointRequest) -> Option<GetCheckpointResponse> {
        self.has(asked.service_id == "mask-0").then(|| GetCheckpointResponse {
            found: true,
            checkpoint_id: "c".to_owned(),
            data: self.checkpoint.clone(),
            // Any one of its partitions.
            source_offsets: self.offsets("orders", self.calls..=self.calls),
            created_at: None,
        })
    }

    /// Serves it, and returns the start of a command line that imports it.
    fn serve(self) -> (Arc<Mutex<Self>>, String) {
        let state = Arc::new(Mutex::new(self));
        let shared = Arc::clone(&state);
        let service = tower::service_fn(move |call| {
            let mut old = shared.lock().expect("no panic");
            (old.calls, old.offset) = (old.calls + 1, old.offset + old.rising);
            let answer = old.clone().answer(call);
            async { Ok::<_, !>(answer.await) }
        });
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let at = incoming.local_addr().expect("bound");
        tokio::spawn(Server::builder().serve_with_incoming(service, incoming.with_nodelay(Some(true))));
        (state, format!("import --from http://{at}"))
    }
}

fn services() -> ListServicesResponse {
    let identity = Some(ServiceIdentity {
        service_id: "mask-0".to_owned(),
        group_id: "maskers".to_owned(),
        ..ServiceIdentity::default()
    });
    let services = vec![RegisteredService { identity, ..RegisteredService::default() }];
    ListServicesResponse { services }
}

async fn unary<Q: Message + Default + 'static, A: Message + Default + 'static>(
    call: http::Request<Body>,
    answer: impl Fn(Q) -> Option<A>,
) -> http::Response<Body> {
    let service = tower::service_fn(|request: Request<Q>| {
        std::future::ready(Ok(Response::new(answer(request.into_inner()).unwrap_or_default())))
    });
    let mut grpc = tonic::server::Grpc::new(tonic_prost::ProstCodec::default());
    grpc.unary(service, call).await
}

fn write_files(site: &Site, sink: &str) {
    let ids = json!({ "sources": ["clicks", "typo"], "groups": { "maskers": "mask" } });
    fs::write(site.path("ids"), ids.to_string()).expect("written");
    let pipelines = json!({ "kind": "List", "items": [{
        "kind": "Pipeline",
        "metadata": { "name": "flow", "namespace": "shop", "uid": "1" },
        "spec": { "source": "orders", "steps": ["mask"], "sink": sink },
    }]});
    fs::write(site.path("pipelines"), windows(&format!("{pipelines:#}"))).expect("written");
}

fn counts(report: &Value) -> [u64; 3] {
    ["copied", "equal", "ahead"].map(|name| report[name].as_u64().expect("a count"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_import_copies_once_lowers_nothing_and_overwrites_on_request() {
    let (site, _node) = single();
    let old = Old { early: true, offset: 4711, checkpoint: b"first".into(), ..Old::default() };
    let (old, args) = old.serve();
    let import = |more, code| json(&exits(&site, &format!("{args} ids pipelines -ojson{more}"), code));
    let state = || stdout(&exits(&site, "state --full", 0));
    write_files(&site, "lake");
    let report = import("", 0);
    assert_eq!(counts(&report), [124, 124, 0], "{report}");
    for unknown in ["typo", "watermarks", "one partition"] {
        assert!(report["unknown"].to_string().contains(unknown), "{report}");
    }
    let imported = state();
    assert_eq!(imported.matches("\"offset\":4711").count(), 122, "{imported}");
    for wanted in ["\"first\"", "\"shop/flow\"", "\"enabled\":true", "\"stage_id\":\"mask\""] {
        assert!(imported.contains(wanted), "{wanted}: {imported}");
    }
    assert!(!imported.contains("conveyor-raft-import"), "{imported}");
    assert_eq!(counts(&import("", 0)), [0, 124, 0]);

    let further = json!({ "CommitSourceOffset": { "source_id": "orders", "partition": 0, "offset": 9000 } });
    exits(&site, &format!("propose {further}"), 0);
    old.lock().expect("no panic").offset = 5000;
    old.lock().expect("no panic").checkpoint = b"second".into();
    write_files(&site, "archive");
    assert_eq!(counts(&import("", 1)), [121, 121, 1]);
    assert!(state().contains("\"first\""));
    assert_eq!(counts(&import(" --overwrite", 0)), [2, 123, 1]);
    let last = state();
    assert!(last.contains("\"second\"") && last.contains("\"offset\":9000"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_import_names_what_it_could_not_bring_along() {
    let (site, _node) = single();
    let old = Old { checkpoint: vec![7; 5 << 20], ..Old::default() };
    let (old, args) = old.serve();
    fs::write(site.path("wrong"), "{}\n{\"source\":\"orders\"}").expect("written");
    let said = stderr(&exits(&site, &format!("{args} wrong"), 1));
    assert!(said.contains("wrong, line 2: unknown field"), "{said}");

    // Without files: two sources with their offsets, and two watermarks.
    let said = stdout(&exits(&site, &args, 1));
    for wanted in [
        "copied 122; now equal 122, further in the new cluster 0, different 3",
        "different: checkpoint of \"mask-0\": data",
        "unknown: the stage of group \"maskers\"",
        "unknown: pipelines",
    ] {
        assert!(said.contains(wanted), "{wanted}: {said}");
    }
    old.lock().expect("no panic").rising = 1;
    let said = stdout(&exits(&site, &args, 1));
    assert!(said.contains("partition 59: changed meanwhile"), "{said}");
}
