//! Paginated lists.

use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::client::Client;
use crate::client::error::ClientError;
use crate::client::reads::read_options;
use crate::client::retry::{NO_ANSWER, answer_by, pause, request, time_left};
use crate::grpc::details::is_final;
use crate::grpc::founding;
use crate::node::ReadConsistency;
use crate::proto::router_client::RouterClient;
use crate::proto::{self, ListAnswer, ListRequest, PageRequest, ReadAnswer, ReadRequest};

/// A read request with its method. Only implemented by this crate.
pub trait ReadCall: ReadRequest {
    /// Calls the method.
    fn call(
        router: &mut RouterClient<Channel>,
        request: Request<Self>,
    ) -> impl Future<Output = Result<Response<Self::Answer>, Status>> + Send;
}

macro_rules! calls {
    ($($request:ident: $call:ident;)*) => {$(
        impl ReadCall for proto::$request {
            fn call(
                router: &mut RouterClient<Channel>,
                request: Request<Self>,
            ) -> impl Future<Output = Result<Response<Self::Answer>, Status>> + Send {
                router.$call(request)
            }
        }
    )*};
}

calls! {
    GetServiceRequest: get_service;
    GetPipelineRequest: get_pipeline;
    GetSidecarRequest: get_sidecar;
    GetGroupRequest: get_group;
    PartitionOwnerRequest: partition_owner;
    GetServiceCheckpointRequest: get_service_checkpoint;
    ListServicesRequest: list_services;
    ListPipelinesRequest: list_pipelines;
    ListSidecarsRequest: list_sidecars;
    GetAssignmentsRequest: get_assignments;
    LocateServiceRequest: locate_service;
    ListGroupsRequest: list_groups;
    GetSourceOffsetsRequest: get_source_offsets;
    GetGroupOffsetsRequest: get_group_offsets;
    GetWatermarksRequest: get_watermarks;
    GetPipelineCheckpointsRequest: get_pipeline_checkpoints;
}

impl Client {
    /// Reads a single response from any node.
    pub(super) async fn read_one<Q: ReadCall>(
        &self,
        mut question: Q,
        consistency: ReadConsistency,
    ) -> Result<Q::Answer, ClientError> {
        *question.read() = Some(read_options(consistency));
        let (answer, _) = self.ask(&question, self.until()).await?;
        Ok(answer)
    }

    async fn ask<Q: ReadCall>(&self, question: &Q, until: Instant) -> Result<(Q::Answer, String), ClientError> {
        let at_least = question.clone().read().map_or(0, |options| options.at_least_index);
        let answered = self.read_at_any_node(until, at_least, |attempt| {
            let request = attempt.request(question.clone());
            let mut router = RouterClient::new(attempt.link.channel());
            async move { Q::call(&mut router, request).await }
        });
        let (response, endpoint) = answered.await?;
        let (metadata, mut answer, _) = response.into_parts();
        self.inner.foundings.note(founding::read(&metadata), answer.at().unwrap_or_default().index);
        Ok((answer, endpoint))
    }
}

/// A list that is read page by page, from one node and at one index.
///
/// The node keeps the state for a minute after each page, and for a limited number of lists. Once it is gone,
/// [`next`](Self::next) fails with [`ClientError::PagesGone`], while [`all`](Self::all) begins again.
#[derive(Clone, Debug)]
pub struct Pages<Q: ListRequest> {
    client: Client,
    request: Q,
    /// The node that returned the first page.
    endpoint: Option<String>,
    done: bool,
}

impl<Q: ReadCall + ListRequest> Pages<Q> {
    pub(super) fn new(client: &Client, mut request: Q, consistency: ReadConsistency) -> Self {
        *request.read() = Some(read_options(consistency));
        Self { client: client.clone(), request, endpoint: None, done: false }
    }

    /// Most records per page: 100 by default, at most 1,000. A page also ends after 1 MiB.
    #[must_use]
    pub fn with_size(mut self, records: u32) -> Self {
        self.page().size = records;
        self
    }

    fn page(&mut self) -> &mut PageRequest {
        self.request.page().get_or_insert_default()
    }

    /// The next page; `None` after the last. The first may be empty.
    ///
    /// It is cancel safe: if the future is dropped, the next call asks for the same page.
    ///
    /// # Errors
    /// [`ClientError::PagesGone`] after the first page; otherwise if no node answers in time, or one refuses the
    /// call.
    pub async fn next(&mut self) -> Result<Option<Q::Answer>, ClientError> {
        let until = self.client.until();
        self.next_until(until).await
    }

    async fn next_until(&mut self, until: Instant) -> Result<Option<Q::Answer>, ClientError> {
        if self.done {
            return Ok(None);
        }
        let mut answer = match &self.endpoint {
            Some(endpoint) => self.go_on(endpoint, until).await?,
            None => {
                let (answer, endpoint) = self.client.ask(&self.request, until).await?;
                self.endpoint = Some(endpoint);
                answer
            }
        };
        let token = answer.next_page_token().clone();
        self.done = token.is_empty();
        self.page().token = token;
        Ok(Some(answer))
    }

    /// Reads a further page, which only the same node has.
    async fn go_on(&self, endpoint: &str, until: Instant) -> Result<Q::Answer, ClientError> {
        let gone = |why: &str| ClientError::PagesGone { why: why.to_owned() };
        let nodes = &self.client.inner.nodes;
        let tried = async {
            let link = nodes.link(endpoint).await.map_err(Status::unavailable)?;
            let mut router = RouterClient::new(link.channel());
            let call = Q::call(&mut router, request(self.request.clone(), time_left(until)));
            link.unless_silent(Instant::now(), call).await.unwrap_or_else(|| {
                nodes.note_silent(endpoint);
                Err(Status::unavailable(NO_ANSWER))
            })
        };

        match answer_by(until, tried).await {
            Ok(answer) => Ok(answer.into_inner()),
            Err(status) if is_final(&status) => Err(ClientError::Refused(Box::new(status))),
            Err(status) => {
                if status.code() != Code::OutOfRange {
                    nodes.forget(endpoint);
                }
                Err(gone(status.message()))
            }
        }
    }

    /// Reads all remaining pages at one index. If the list cannot be continued, it is read again from the first page,
    /// until the client's deadline.
    ///
    /// # Errors
    /// As [`next`](Self::next).
    pub async fn all(self) -> Result<Q::Answer, ClientError> {
        Ok(self.all_with_endpoint().await?.0)
    }

    /// As [`all`](Self::all), and also returns the endpoint that has answered.
    pub(crate) async fn all_with_endpoint(mut self) -> Result<(Q::Answer, String), ClientError> {
        let until = self.client.until();
        loop {
            match self.rest(until).await {
                Err(ClientError::PagesGone { .. }) if Instant::now() < until => {
                    self.endpoint = None;
                    self.done = false;
                    self.page().token.clear();
                    pause(until).await;
                }
                read => return Ok((read?, self.endpoint.unwrap_or_default())),
            }
        }
    }

    async fn rest(&mut self, until: Instant) -> Result<Q::Answer, ClientError> {
        let mut all = self.next_until(until).await?.unwrap_or_default();
        while let Some(page) = self.next_until(until).await? {
            all.append(page);
        }
        Ok(all)
    }
}
