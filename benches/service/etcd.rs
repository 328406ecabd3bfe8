//! A client of etcd with one connection to each node. Its messages have only the fields that the loads need.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conveyor_raft::grpc::{EdgeIdentity, connect};
use prost::Message;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;

use crate::etcd_messages::{PutRequest, StatusResponse};
use crate::load::{Error, Store, TIMEOUT, key_text, value_text};

#[derive(Clone)]
pub(crate) struct Etcd {
    /// Queries are spread over all nodes.
    nodes: Arc<[Channel]>,
    /// Puts go straight to the leader, as those of our client do.
    leader: Channel,
}

impl Etcd {
    /// Waits until all nodes answer and one of them leads.
    pub(crate) async fn connect(endpoints: &[String], identity: Option<&EdgeIdentity>) -> Self {
        let began = Instant::now();
        loop {
            match Self::try_connect(endpoints, identity).await {
                Ok(etcd) => return etcd,
                Err(error) => assert!(began.elapsed() < TIMEOUT, "etcd does not start: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn try_connect(endpoints: &[String], identity: Option<&EdgeIdentity>) -> Result<Self, Error> {
        let mut nodes = Vec::new();
        let mut leader = None;
        for endpoint in endpoints {
            let node = connect(endpoint, identity).await?;
            let status: StatusResponse = call(&node, "/etcdserverpb.Maintenance/Status", ()).await?;
            if status.header.ok_or("no header")?.member_id == status.leader {
                leader = Some(node.clone());
            }
            nodes.push(node);
        }
        Ok(Self { nodes: nodes.into(), leader: leader.ok_or("no node leads")? })
    }
}

impl Store for Etcd {
    async fn put(&self, keys: Range<u64>) -> Result<(), Error> {
        let request = |key| PutRequest { key: key_text(key), value: value_text(key).into() };
        if keys.end == keys.start + 1 {
            return call(&self.leader, "/etcdserverpb.KV/Put", request(keys.start)).await;
        }
        let operation = |key| RequestOp { request_put: Some(request(key)) };
        let success = keys.map(operation).collect();
        call(&self.leader, "/etcdserverpb.KV/Txn", TxnRequest { success }).await
    }

    async fn get(&self, key: u64) -> Result<Option<String>, Error> {
        let node = &self.nodes[key as usize % self.nodes.len()];
        let request = RangeRequest { key: key_text(key) };
        let mut response: RangeResponse = call(node, "/etcdserverpb.KV/Range", request).await?;
        Ok(response.kvs.pop().map(|pair| pair.value))
    }
}

async fn call<Response: Message + Default + 'static>(
    node: &Channel,
    path: &'static str,
    request: impl Message + 'static,
) -> Result<Response, Error> {
    let mut grpc = tonic::client::Grpc::new(node.clone());
    grpc.ready().await?;
    let path = PathAndQuery::from_static(path);
    let codec = tonic_prost::ProstCodec::default();
    let response = grpc.unary(tonic::Request::new(request), path, codec);
    Ok(tokio::time::timeout(TIMEOUT, response).await??.into_inner())
}

#[derive(Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

#[derive(Message)]
struct RequestOp {
    #[prost(message, optional, tag = "2")]
    request_put: Option<PutRequest>,
}

/// Without the field `serializable`, the read is linearizable.
#[derive(Message)]
struct RangeRequest {
    #[prost(string, tag = "1")]
    key: String,
}

#[derive(Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

#[derive(Message)]
struct KeyValue {
    #[prost(string, tag = "5")]
    value: String,
}
