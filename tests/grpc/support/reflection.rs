//! A client that learns the services by server reflection and calls every method.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use prost_reflect::prost_types::FileDescriptorProto;
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MethodDescriptor, ReflectMessage, Value};
use tonic::Status;
use tonic::transport::Channel;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use super::dynamic;

/// The server's word on one question.
async fn ask(channel: &Channel, question: MessageRequest) -> MessageResponse {
    let request = ServerReflectionRequest { host: String::new(), message_request: Some(question) };
    let answers =
        ServerReflectionClient::new(channel.clone()).server_reflection_info(tokio_stream::once(request)).await;
    let answer = answers.expect("reflection").into_inner().message().await;
    let answer = answer.expect("an answer").expect("one");
    answer.message_response.expect("a word")
}

async fn files(channel: &Channel, question: MessageRequest) -> Vec<FileDescriptorProto> {
    match ask(channel, question).await {
        MessageResponse::FileDescriptorResponse(it) => {
            let files = it.file_descriptor_proto.iter();
            let files = files.map(|file| FileDescriptorProto::decode(&**file));
            files.collect::<Result<_, _>>().expect("files")
        }
        other => panic!("{other:?}"),
    }
}

pub(crate) async fn services(channel: &Channel) -> Vec<String> {
    match ask(channel, MessageRequest::ListServices(String::new())).await {
        MessageResponse::ListServicesResponse(it) => it.service.into_iter().map(|service| service.name).collect(),
        other => panic!("{other:?}"),
    }
}

/// The files that have `symbols` and all that those need, each asked for by the name that another one gives.
pub(crate) async fn learnt(channel: &Channel, symbols: &[&str]) -> DescriptorPool {
    let mut found = Vec::new();
    for symbol in symbols {
        let first = MessageRequest::FileContainingSymbol((*symbol).to_owned());
        found.extend(files(channel, first).await);
    }
    let mut missing: Vec<_> = found.iter().flat_map(|file| file.dependency.clone()).collect();
    let mut known: BTreeSet<_> = found.iter().map(|file| file.name().to_owned()).collect();
    while let Some(name) = missing.pop() {
        if known.insert(name.clone()) {
            for file in files(channel, MessageRequest::FileByFilename(name)).await {
                missing.extend(file.dependency.clone());
                known.insert(file.name().to_owned());
                found.push(file);
            }
        }
    }
    let mut once = BTreeSet::new();
    found.retain(|file| once.insert(file.name().to_owned()));
    let mut pool = DescriptorPool::new();
    pool.add_file_descriptor_protos(found).expect("whole");
    pool
}

pub(crate) async fn call(
    channel: &Channel,
    method: &MethodDescriptor,
    message: &DynamicMessage,
) -> Result<DynamicMessage, Status> {
    let path = dynamic::path(method);
    let message = Bytes::from(message.encode_to_vec());
    let answer = dynamic::call(channel, &path, message).await?;
    let answer = answer.expect("an answer");
    Ok(DynamicMessage::decode(method.output(), answer).expect("as described"))
}

/// Every call that the edge serves, with a message that it answers, as a person would type it: fields with
/// their values, `$name` for what an earlier answer had under that name.
const CALLS: [(&str, &str); 82] = [
    ("grpc.health.v1.Health/Check", ""),
    ("grpc.health.v1.Health/Watch", "service=conveyor.raft.v1.Router"),
    ("grpc.reflection.v1.ServerReflection/ServerReflectionInfo", "list_services=*"),
    ("conveyor.raft.v1.Cluster/Status", ""),
    ("conveyor.raft.v1.Cluster/StatusOfAll", ""),
    ("conveyor.raft.v1.Cluster/Membership", ""),
    (
        "conveyor.raft.v1.Cluster/ChangeMembers",
        "changes.update.node_id=1 changes.update.incarnation=$incarnation \
         changes.update.address=127.0.0.1:50052 changes.update.client_endpoint=https://a.example:1",
    ),
    ("conveyor.raft.v1.Cluster/TransferLeadership", "to=1"),
    ("conveyor.raft.v1.Cluster/TriggerSnapshot", ""),
    ("conveyor.raft.v1.Upgrade/Finalize", ""),
    ("conveyor.raft.v1.Router/Propose", "command.create_pipeline.pipeline_id=orders"),
    (
        "conveyor.raft.v1.Router/ProposeBatch",
        "commands.register_service.service_id=mask-0 commands.register_service.service_type=transform \
         commands.register_service.endpoint=10.0.1.5:8081",
    ),
    ("conveyor.raft.v1.Router/ProposeStream", "items.id=7 items.command.create_pipeline.pipeline_id=returns"),
    ("conveyor.raft.v1.Router/OpenSession", ""),
    ("conveyor.raft.v1.Router/KeepAlive", "session=$session"),
    ("conveyor.raft.v1.Router/CloseSession", "session=$session"),
    ("conveyor.raft.v1.Router/GetState", "consistency=CONSISTENCY_LINEARIZABLE"),
    ("conveyor.raft.v1.Router/Summary", "consistency=CONSISTENCY_LINEARIZABLE"),
    ("conveyor.raft.v1.Router/GetService", "read.consistency=CONSISTENCY_LINEARIZABLE service_id=mask-0"),
    ("conveyor.raft.v1.Router/ListServices", READ),
    ("conveyor.raft.v1.Router/GetPipeline", "read.consistency=CONSISTENCY_LINEARIZABLE pipeline_id=orders"),
    ("conveyor.raft.v1.Router/ListPipelines", READ),
    ("conveyor.raft.v1.Router/GetSidecar", READ),
    ("conveyor.raft.v1.Router/ListSidecars", READ),
    ("conveyor.raft.v1.Router/GetAssignments", READ),
    ("conveyor.raft.v1.Router/LocateService", READ),
    ("conveyor.raft.v1.Router/GetGroup", READ),
    ("conveyor.raft.v1.Router/ListGroups", READ),
    ("conveyor.raft.v1.Router/PartitionOwner", READ),
    ("conveyor.raft.v1.Router/GetSourceOffsets", READ),
    ("conveyor.raft.v1.Router/GetGroupOffsets", READ),
    ("conveyor.raft.v1.Router/GetWatermarks", READ),
    ("conveyor.raft.v1.Router/GetServiceCheckpoint", READ),
    ("conveyor.raft.v1.Router/GetPipelineCheckpoints", READ),
    ("conveyor.raft.v1.Router/Watch", "prefixes=/pipelines/"),
    ("conveyor.raft.v1.Backup/GetStateMetadata", ""),
    ("conveyor.raft.v1.Backup/CreateSnapshot", "snapshot_id=a"),
    ("conveyor.raft.v1.Backup/ListSnapshots", ""),
    ("conveyor.raft.v1.Backup/StreamSnapshot", "snapshot_id=a"),
    (
        "conveyor.raft.v1.Backup/UploadSnapshot",
        "snapshot_id=b data=$data crc32=$crc32 is_last=true total_size=$total_size sha256=$sha256",
    ),
    ("conveyor.raft.v1.Backup/GetUpload", "snapshot_id=b"),
    ("conveyor.raft.v1.Backup/RestoreSnapshot", "snapshot_id=b validate_only=true"),
    ("conveyor.raft.v1.Backup/DeleteSnapshot", "snapshot_id=b"),
    ("conveyor.raft.v1.Backup/DeleteSnapshot", "snapshot_id=a"),
    (
        "conveyor_etl.sidecar.SidecarCoordinator/RegisterSidecar",
        "sidecar_id=s sidecar_endpoint=s:50053 local_services.service_name=mask",
    ),
    ("conveyor_etl.sidecar.SidecarCoordinator/Heartbeat", "sidecar_id=s"),
    ("conveyor_etl.router.RouterAdmin/CreatePipeline", "config.id=flow config.enabled=true config.stages.id=mask"),
    ("conveyor_etl.sidecar.SidecarCoordinator/WatchPipelineAssignments", "sidecar_id=s"),
    (
        "conveyor_etl.registry.ServiceRegistry/Register",
        "identity.service_id=m identity.name=mask endpoint.host=10.0.0.7",
    ),
    ("conveyor_etl.registry.ServiceRegistry/Heartbeat", "service_id=m"),
    ("conveyor_etl.registry.ServiceRegistry/ListServices", ""),
    ("conveyor_etl.registry.ServiceRegistry/WatchServices", ""),
    ("conveyor_etl.registry.ServiceRegistry/GetServiceEndpoints", "service_name=mask"),
    ("conveyor_etl.registry.ServiceRegistry/JoinGroup", "service_id=m group_id=g stage_id=mask"),
    ("conveyor_etl.checkpoint.CheckpointService/CommitOffset", "source_id=o offset=7"),
    ("conveyor_etl.checkpoint.CheckpointService/GetSourceOffset", "source_id=o"),
    ("conveyor_etl.checkpoint.CheckpointService/ReportWatermark", "watermark.source_id=o watermark.position=7"),
    ("conveyor_etl.checkpoint.CheckpointService/GetWatermark", "source_id=o"),
    ("conveyor_etl.checkpoint.CheckpointService/SaveCheckpoint", "service_id=m checkpoint_id=c"),
    ("conveyor_etl.checkpoint.CheckpointService/GetCheckpoint", "service_id=m"),
    ("conveyor_etl.checkpoint.CheckpointService/CommitGroupOffset", "group_id=g source_id=o offset=7"),
    ("conveyor_etl.checkpoint.CheckpointService/GetGroupOffsets", "group_id=g"),
    ("conveyor_etl.checkpoint.CheckpointService/GetPipelineCheckpoints", "pipeline_id=flow"),
    ("conveyor_etl.registry.ServiceRegistry/LeaveGroup", "service_id=m group_id=g"),
    ("conveyor_etl.registry.ServiceRegistry/Deregister", "service_id=m"),
    ("conveyor_etl.router.RouterAdmin/GetPipeline", "pipeline_id=flow"),
    ("conveyor_etl.router.RouterAdmin/ListPipelines", ""),
    ("conveyor.raft.v1.Fleet/DescribePipelines", ""),
    ("conveyor.raft.v1.Fleet/DescribeSidecars", ""),
    ("conveyor_etl.router.RouterAdmin/UpdatePipeline", "pipeline_id=flow config.stages.id=mask"),
    ("conveyor_etl.router.RouterAdmin/EnablePipeline", "pipeline_id=flow"),
    ("conveyor_etl.router.RouterAdmin/DisablePipeline", "pipeline_id=flow"),
    ("conveyor_etl.router.RouterAdmin/DeletePipeline", "pipeline_id=flow"),
    ("conveyor_etl.router.RouterAdmin/GetClusterStatus", ""),
    ("conveyor_etl.router.RouterAdmin/GetMetrics", ""),
    ("conveyor_etl.backup.BackupService/GetStateMetadata", ""),
    ("conveyor_etl.backup.BackupService/CreateSnapshot", "snapshot_id=c"),
    ("conveyor_etl.backup.BackupService/ListSnapshots", ""),
    ("conveyor_etl.backup.BackupService/StreamSnapshot", "snapshot_id=c"),
    ("conveyor_etl.backup.BackupService/UploadSnapshot", "data=$data is_last=true"),
    ("conveyor_etl.backup.BackupService/RestoreSnapshot", "snapshot_id=$snapshot_id validate_only=true"),
    ("conveyor_etl.backup.BackupService/DeleteSnapshot", "snapshot_id=c"),
];

const READ: &str = "read.consistency=CONSISTENCY_LINEARIZABLE";

/// A caller that knows of the services only what the server tells.
pub(crate) struct Learnt {
    channel: Channel,
    pub(crate) pool: DescriptorPool,
    /// What answers had, by the names of their fields.
    seen: BTreeMap<String, Value>,
}

/// What became of a call: of those that answer with many messages, the first.
pub(crate) type Became = (&'static str, Result<DynamicMessage, Status>);

impl Learnt {
    /// # Panics
    /// If a method has no row in [`CALLS`], or a row no method.
    pub(crate) async fn from(channel: Channel) -> Self {
        let services = services(&channel).await;
        let names: Vec<_> = services.iter().map(String::as_str).collect();
        let pool = learnt(&channel, &names).await;
        let services = names.iter().map(|name| pool.get_service_by_name(name));
        let methods = services.flat_map(|service| service.expect("it is listed").methods().collect::<Vec<_>>());
        let methods: BTreeSet<_> = methods.map(|method| dynamic::path(&method)).collect();
        let rows: BTreeSet<_> = CALLS.iter().map(|(call, _)| format!("/{call}")).collect();
        assert_eq!(rows, methods, "a method without a row, or a row without one");
        Self { channel, pool, seen: BTreeMap::new() }
    }

    /// From now on another server is asked, which serves the same.
    pub(crate) fn goes_to(&mut self, channel: Channel) {
        self.channel = channel;
    }

    /// Makes every call, one after the other.
    pub(crate) async fn call_all(&mut self) -> Vec<Became> {
        self.call_those(|_| true).await
    }

    /// Makes the calls whose names are wanted, one after the other.
    pub(crate) async fn call_those(&mut self, wanted: impl Fn(&str) -> bool) -> Vec<Became> {
        let mut all = Vec::new();
        for (name, says) in CALLS.into_iter().filter(|(name, _)| wanted(name)) {
            let method = self.method(name);
            let mut message = DynamicMessage::new(method.input());
            for said in says.split_whitespace() {
                let (field, text) = said.split_once('=').expect("FIELD=VALUE");
                self.fill(&mut message, field, text);
            }
            let became = call(&self.channel, &method, &message).await;
            if let Ok(answer) = &became {
                let fields = answer.fields();
                let fields = fields.map(|(field, value)| (field.name().to_owned(), value.clone()));
                self.seen.extend(fields);
            }
            all.push((name, became));
        }
        all
    }

    fn method(&self, name: &str) -> MethodDescriptor {
        let (service, name) = name.split_once('/').expect("SERVICE/METHOD");
        let service = self.pool.get_service_by_name(service).expect("a service");
        service.methods().find(|method| method.name() == name).expect(name)
    }

    /// Sets a field, which may be within others; of lists the first item is meant.
    fn fill(&self, message: &mut DynamicMessage, path: &str, text: &str) {
        let (name, rest) = path.split_once('.').unwrap_or((path, ""));
        let field = message.descriptor().get_field_by_name(name).expect(name);
        if rest.is_empty() {
            let value = self.value(&field, text);
            let value = if field.is_list() { Value::List(vec![value]) } else { value };
            return message.set_field(&field, value);
        }
        let mut inner = message.get_field_mut(&field);
        if let Value::List(items) = inner {
            if items.is_empty() {
                items.push(Value::default_value(&field.kind()));
            }
            inner = &mut items[0];
        }
        self.fill(inner.as_message_mut().expect("a message"), rest, text);
    }

    fn value(&self, field: &FieldDescriptor, text: &str) -> Value {
        if let Some(name) = text.strip_prefix('$') {
            return self.seen.get(name).expect(name).clone();
        }
        match field.kind() {
            Kind::String => Value::String(text.to_owned()),
            Kind::Bool => Value::Bool(text == "true"),
            Kind::Uint64 => Value::U64(text.parse().expect("a number")),
            Kind::Enum(words) => {
                let word = words.get_value_by_name(text).expect("a word");
                Value::EnumNumber(word.number())
            }
            other => panic!("{text} for {other:?}"),
        }
    }
}
