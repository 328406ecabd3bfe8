//! Queries and answers that serde encodes.

use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::Status;

use super::status::invalid;
use crate::state_machine::{read_query, to_bytes};

/// Turns a function of typed queries into the `answer` of
/// [`EdgeBuilder::serve_machine`](super::EdgeBuilder::serve_machine). Clients ask with
/// [`TypedClient::query`](crate::client::TypedClient::query).
///
/// Queries and answers travel as MessagePack with named fields. A query that is not a `Q` is refused as invalid, and so
/// is one with an [unknown field](super::EdgeBuilder::allow_unknown_fields). That check needs `Q` to be `Serialize`.
///
/// ```
/// use std::collections::BTreeMap;
///
/// let answer = conveyor_raft::grpc::typed_queries(|stock: &BTreeMap<String, u64>, item: String| {
///     Ok(stock.get(&item).copied())
/// });
/// ```
pub fn typed_queries<V, Q: Serialize + DeserializeOwned, A: Serialize>(
    answer: impl Fn(&V, Q) -> Result<A, Status>,
) -> impl Fn(&V, &[u8]) -> Result<Vec<u8>, Status> {
    move |view, query| answer_typed(query, |query| answer(view, query))
}

/// Decodes a query for `answer`, and encodes what that returns.
pub(crate) fn answer_typed<Q: Serialize + DeserializeOwned, A: Serialize>(
    query: &[u8],
    answer: impl FnOnce(Q) -> Result<A, Status>,
) -> Result<Vec<u8>, Status> {
    let query = read_query(query).map_err(|error| invalid("query", error.to_string()))?;
    to_bytes(&answer(query)?).map_err(|error| Status::internal(format!("the answer cannot be encoded: {error}")))
}
