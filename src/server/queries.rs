//! [`ServerBuilder::typed_queries`].

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::builder::ServerBuilder;
use crate::grpc::{Status, typed_queries};
use crate::state_machine::StateMachine;

impl<S: StateMachine> ServerBuilder<S> {
    /// Answers the queries of [`TypedClient::query`](crate::client::TypedClient::query), in place of
    /// [`queries`](Self::queries). Serde encodes them and their answers. `answer` may block.
    ///
    /// A server has one type of query, so use an enum for several kinds. Any other query is refused as invalid,
    /// and so is one with an [unknown field](Self::allow_unknown_fields).
    ///
    /// ```no_run
    /// # use conveyor_raft::{InMemory, SerdeStateMachine, server::ServerBuilder};
    /// # use std::{collections::BTreeMap, ops::Deref};
    /// # fn example<T>(builder: ServerBuilder<InMemory<T>>)
    /// # where T: SerdeStateMachine + Deref<Target = BTreeMap<String, u64>> {
    /// let builder = builder.typed_queries(|stock, item: String| Ok(stock.get(&item).copied()));
    /// # }
    /// ```
    pub fn typed_queries<Q: DeserializeOwned + 'static, A: Serialize + 'static>(
        self,
        answer: impl Fn(&S::View, Q) -> Result<A, Status> + Send + Sync + 'static,
    ) -> Self {
        let mut builder = self.queries(typed_queries(answer));
        builder.host.has_typed_queries = true;
        builder
    }
}
