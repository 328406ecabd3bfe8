//! Queries and answers that serde encodes.

use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::Status;

use super::status::invalid;
use crate::state_machine::queries::{QueryError, TypedQuery, read_typed_query, with_marks};
use crate::state_machine::to_bytes;

/// Turns a function of typed queries into the `answer` of
/// [`EdgeBuilder::serve_machine`](super::EdgeBuilder::serve_machine). Clients ask with
/// [`TypedClient::query`](crate::client::TypedClient::query).
///
/// Queries and answers travel as MessagePack with named fields. A query that is not a `Q` is refused as invalid, and so
/// is one with an [unknown field](super::EdgeBuilder::allow_unknown_fields). That check needs `Q` to be `Serialize`.
/// Between this function and a `TypedClient`, queries and answers keep `Some(None)` and its like, which plain
/// MessagePack cannot tell from `None`.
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
    let TypedQuery { query, reads_marks } = read_typed_query(query).map_err(|error| match error {
        QueryError::Value(error) => invalid("query", error.to_string()),
        // After a refusal of the field `query`, the client would ask without the marks.
        QueryError::Marks(error) => invalid("query.marks", error.to_string()),
    })?;

    let answer = answer(query)?;
    let unencodable = |error: std::io::Error| Status::internal(format!("the answer cannot be encoded: {error}"));
    let plain = to_bytes(&answer).map_err(unencodable)?;
    let marked = if reads_marks { with_marks(&answer, &plain).map_err(unencodable)? } else { None };
    Ok(marked.unwrap_or(plain))
}
