//! The log names the caller, the object and the result of each call that destroys or redirects something.

use conveyor_raft::RouterCommand;
use conveyor_raft::proto::ProposeBatchRequest;
use conveyor_raft::proto::conveyor_etl::router::router_admin_client::RouterAdminClient;
use conveyor_raft::proto::conveyor_etl::router::{CreatePipelineRequest, DeletePipelineRequest, PipelineConfig};
use conveyor_raft::proto::router_client::RouterClient;

use crate::common;
use crate::common::processes::{Site, run, stderr};
use crate::support::client::{Caller, operator};
use crate::support::metrics::until;

fn offset(offset: u64, rewind: bool) -> RouterCommand {
    RouterCommand::CommitSourceOffset { source_id: "orders".into(), partition: 0, offset, rewind }
}

fn program(site: &Site, args: &[&str]) {
    let (endpoint, certs) = (site.endpoint(1), site.path("certs"));
    let output = run(&[args, &["-e", &endpoint, "--certs", certs.to_str().expect("UTF-8")]].concat());
    assert!(output.status.success(), "{args:?}: {}", stderr(&output));
}

/// Every call is made twice, and the repeat changes nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_destructive_call_leaves_one_line_and_other_calls_leave_none() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let _node = site.start(1);
    let mut caller = Caller::new(&site);
    caller.leader().await;
    let channel = conveyor_raft::grpc::connect(&site.endpoint(1), Some(&operator(&site))).await;
    let channel = channel.expect("a channel");
    let mut admin = RouterAdminClient::new(channel.clone());
    let config = Some(PipelineConfig { id: "etl".into(), enabled: true, ..Default::default() });
    for request in vec![CreatePipelineRequest { config }; 2] {
        admin.create_pipeline(request).await.expect("created");
    }
    for request in vec![DeletePipelineRequest { pipeline_id: "etl".into(), force: true }; 2] {
        admin.delete_pipeline(request).await.expect("deleted");
    }
    for command in [offset(9, false), offset(8, true), offset(8, true)] {
        caller.propose(command).await;
    }
    let commands = vec![offset(7, true).into(); 2];
    let batch = ProposeBatchRequest { commands, ..Default::default() };
    RouterClient::new(channel).propose_batch(batch).await.expect("a batch");
    let (file, line) = (site.path("commands"), serde_json::to_string(&offset(6, true)).expect("JSON"));
    std::fs::write(&file, format!("{line}\n{line}\n")).expect("written");
    program(&site, &["propose", "--file", file.to_str().expect("UTF-8")]);
    for priority in ["1", "1", "2"] {
        program(&site, &["members", "update", "1", "--priority", priority]);
    }

    let log = until("the last line", || Some(site.log(1)).filter(|log| log.contains("and priority 2")));
    let lines: Vec<_> = log.lines().filter(|line| line.contains("audit: ")).collect();
    let expected = [
        ("CreatePipeline and EnablePipeline", "\"etl\""),
        ("DeletePipeline", "\"etl\""),
        ("CommitSourceOffset", "offset: 8"),
        ("CommitSourceOffset", "offset: 7"),
        ("CommitSourceOffset", "offset: 6"),
        ("ChangeMembers", "priority 1"),
        ("ChangeMembers", "priority 2"),
    ];
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    for (line, (action, object)) in lines.into_iter().zip(expected) {
        let parts = [action, "operator at 127.0.0.1:", object, "done at index"];
        assert!(parts.iter().all(|part| line.contains(part)), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_call_leaves_one_line_that_says_so() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    site.add_settings(1, "[backup]\ndir = \"backups\"\n");
    let node = site.start(1);
    Caller::new(&site).propose(offset(9, false)).await;
    let (endpoint, certs) = (site.endpoint(1), site.path("certs").display().to_string());
    let mut expected = Vec::new();
    let mut call = |args: &str, line: [&'static str; 3]| {
        let words = args.split(' ').chain(["-e", &endpoint, "--certs", &certs]);
        let output = run(&Vec::from_iter(words));
        assert_eq!(output.status.success(), line[2] == "done", "{output:?}");
        expected.push(line);
    };
    call("backup create a", ["CreateSnapshot", "object=a", "done"]);
    call("backup create a", ["CreateSnapshot", "object=a", "refused: backup a exists"]);
    call("backup delete b\nc", ["DeleteSnapshot", "object=b\\nc", "refused: "]);
    call("backup restore-node a --cluster 1", ["RestoreSnapshot", "object=a", "refused: "]);
    call("members remove 1", ["ChangeMembers", "1", "refused: "]);

    node.terminate();
    site.reset(1, "[edge]\n", "[edge]\nroles = { operator = \"writer\" }\n");
    let _node = site.start(1);
    Caller::new(&site).leader().await;
    let rewind = serde_json::to_string(&offset(1, true)).expect("JSON");
    let file = site.path("commands");
    std::fs::write(&file, &rewind).expect("written");
    call("backup delete a", ["DeleteSnapshot", "\"a\"", "role operator"]);
    call("snapshot", ["TriggerSnapshot", "refused: ", "role operator"]);
    for args in [rewind, format!("--file {}", file.display())] {
        call(&format!("propose {args}"), ["CommitSourceOffset", "offset: 1", "refused: "]);
    }

    let log = until("the last line", || {
        Some(site.log(1)).filter(|log| log.matches("audit: CommitSourceOffset").count() == 2)
    });
    let lines = Vec::from_iter(log.lines().filter(|line| line.contains("audit: ")));
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    for (line, parts) in lines.into_iter().zip(expected) {
        assert!(parts.iter().all(|part| line.contains(part)), "{line}");
    }
}
