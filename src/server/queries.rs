//! [`ServerBuilder::typed_queries`], with and without the caller.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::builder::ServerBuilder;
use crate::grpc::queries::answer_typed;
use crate::grpc::{Caller, Status};
use crate::state_machine::StateMachine;

impl<S: StateMachine> ServerBuilder<S> {
    /// Answers the queries of [`TypedClient::query`](crate::client::TypedClient::query), in place of
    /// [`queries`](Self::queries). Serde encodes them and their answers. `answer` may block.
    ///
    /// A server has one type of query, so use an enum for several kinds. Any other query is refused as invalid,
    /// and so is one with an [unknown field](Self::allow_unknown_fields). That check needs `Q` to be `Serialize`.
    ///
    /// ```no_run
    /// # use conveyor_raft::{InMemory, SerdeStateMachine, server::ServerBuilder};
    /// # use std::{collections::BTreeMap, ops::Deref};
    /// # fn example<T>(builder: ServerBuilder<InMemory<T>>)
    /// # where T: SerdeStateMachine + Deref<Target = BTreeMap<String, u64>> {
    /// let builder = builder.typed_queries(|stock, item: String| Ok(stock.get(&item).copied()));
    /// # }
    /// ```
    pub fn typed_queries<Q: Serialize + DeserializeOwned + 'static, A: Serialize + 'static>(
        self,
        answer: impl Fn(&S::View, Q) -> Result<A, Status> + Send + Sync + 'static,
    ) -> Self {
        self.typed_queries_with_caller(move |_, view, query| answer(view, query)).ignoring_caller()
    }

    /// As [`typed_queries`](Self::typed_queries), for a function that also sees the caller, and so can refuse it. A
    /// server with such queries that serves watches starts only with a [rule](Self::authorize_watches) for them.
    ///
    /// ```no_run
    /// # use conveyor_raft::{InMemory, SerdeStateMachine, grpc::Status, server::ServerBuilder};
    /// # use std::{collections::BTreeMap, ops::Deref};
    /// # fn example<T>(builder: ServerBuilder<InMemory<T>>)
    /// # where T: SerdeStateMachine + Deref<Target = BTreeMap<String, u64>> {
    /// let builder = builder.typed_queries_with_caller(|caller, balances, owner: String| match caller.name() {
    ///     Some(name) if name == owner => Ok(balances.get(&owner).copied()),
    ///     _ => Err(Status::permission_denied("only its owner may read a balance")),
    /// });
    /// # }
    /// ```
    pub fn typed_queries_with_caller<Q: Serialize + DeserializeOwned + 'static, A: Serialize + 'static>(
        self,
        answer: impl Fn(&Caller, &S::View, Q) -> Result<A, Status> + Send + Sync + 'static,
    ) -> Self {
        let mut builder = self
            .queries_with_caller(move |caller, view, bytes| answer_typed(bytes, |query| answer(caller, view, query)));
        builder.host.has_typed_queries = true;
        builder
    }
}
