//! Pagination of lists: page limits, page tokens, and the states that lists are read from.

use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message;
use tokio::time::Instant;
use tonic::{Code, Status};
use xxhash_rust::xxh3::xxh3_64;

use crate::concurrency::lock;
use crate::node::Applied;
use crate::proto::{Certainty, Compacted, ListRequest, PageRequest};
use crate::router::RouterState;
use crate::types::LogIndex;

use super::long_lists::Effort;
use crate::grpc::details::with_detail;
use crate::grpc::status::invalid;

const DEFAULT_SIZE: u32 = 100;
const MAX_SIZE: u32 = 1000;
/// Bytes of records after which a page ends. One more record of the largest size still fits into the 4 MiB that
/// clients accept.
const PAGE_BYTES: usize = 1 << 20;
/// How long a state is kept after the last page read from it.
const PIN_TTL: Duration = Duration::from_secs(60);
/// Most pinned states. Each costs at most a whole state in memory, and only what has changed since.
const MAX_PINNED: usize = 16;

pub(super) type AppliedState = Arc<Applied<RouterState>>;

/// The position of a record in a list; lists are sorted by it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub(super) struct Position {
    /// Number of the section, for responses with several lists.
    #[prost(uint32, tag = "1")]
    pub(super) section: u32,
    #[prost(string, tag = "2")]
    pub(super) id: String,
    #[prost(uint32, tag = "3")]
    pub(super) number: u32,
}

impl Position {
    pub(super) fn id(id: impl Into<String>) -> Self {
        Self::number(id, 0)
    }

    pub(super) fn number(id: impl Into<String>, number: u32) -> Self {
        Self { section: 0, id: id.into(), number }
    }
}

/// The content of a page token.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Token {
    /// Index of the state that the list is read from.
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
    /// Hash of the request.
    #[prost(fixed64, tag = "2")]
    asked: u64,
    /// Position of the last record of the page.
    #[prost(message, optional, tag = "3")]
    after: Option<Position>,
}

/// Hash of a request without its page and read options.
fn asked<Q: ListRequest>(request: &Q) -> u64 {
    let mut question = request.clone();
    *question.page() = None;
    *question.read() = None;
    let mut bytes = Q::full_name().into_bytes();
    bytes.push(0);
    bytes.extend(question.encode_to_vec());
    xxh3_64(&bytes)
}

/// Decodes the token of a request; `None` for the first page.
pub(super) fn token<Q: ListRequest>(request: &mut Q) -> Result<Option<Token>, Status> {
    let page = request.page().clone().unwrap_or_default();
    if page.token.is_empty() {
        return Ok(None);
    }
    let bytes = URL_SAFE_NO_PAD.decode(&page.token).ok();
    let token = bytes.and_then(|bytes| Token::decode(bytes.as_slice()).ok());
    let token = token.filter(|token| token.asked == asked(request));
    let why = "is not from this call with the same arguments; begin without one";
    token.map(Some).ok_or_else(|| invalid("page.token", why))
}

/// A page that is being filled.
pub(super) struct Page<'e> {
    pub(super) effort: &'e Effort,
    after: Option<Position>,
    last: Option<Position>,
    /// Remaining records.
    left: u32,
    bytes: usize,
    /// Whether there is another page.
    more: bool,
}

impl<'e> Page<'e> {
    pub(super) fn new(request: Option<&PageRequest>, token: Option<&Token>, effort: &'e Effort) -> Self {
        let left = match request.map_or(0, |page| page.size) {
            0 => DEFAULT_SIZE,
            size => size.min(MAX_SIZE),
        };
        Self { effort, after: token.and_then(|token| token.after.clone()), last: None, left, bytes: 0, more: false }
    }

    /// The position after which the page begins.
    pub(super) fn after(&self) -> Option<&Position> {
        self.after.as_ref()
    }

    /// The later of the page's position and `given`, for lists that are sorted by id.
    pub(super) fn after_id<'a>(&'a self, given: Option<&'a str>) -> Option<&'a str> {
        given.max(self.after.as_ref().map(|place| place.id.as_str()))
    }

    /// Takes as many `records` as fit. Records with the same position stay together.
    pub(super) fn fill<T: Message>(&mut self, records: impl Iterator<Item = (Position, T)>) -> Vec<T> {
        let mut filled = Vec::new();
        if self.more {
            return filled;
        }

        for (place, record) in records {
            let together = self.last.as_ref() == Some(&place);
            if !together && (self.left == 0 || self.bytes >= PAGE_BYTES) {
                self.more = true;
                break;
            }

            let bytes = record.encoded_len();
            if !self.effort.copy(bytes) {
                break;
            }
            self.left = self.left.saturating_sub(1);
            self.bytes += bytes;
            self.last = Some(place);
            filled.push(record);
        }

        filled
    }

    /// The token of the next page; `None` after the last.
    pub(super) fn next<Q: ListRequest>(self, request: &Q, index: LogIndex) -> Option<String> {
        if !self.more {
            return None;
        }
        let token = Token { index, asked: asked(request), after: self.last };
        Some(URL_SAFE_NO_PAD.encode(token.encode_to_vec()))
    }
}

/// States that are kept for lists in progress.
#[derive(Debug, Default)]
pub(super) struct PinnedStates(Mutex<PinTable>);

#[derive(Debug, Default)]
struct PinTable {
    /// Sorted by last use.
    states: Vec<(Instant, AppliedState)>,
    /// Whether a task removes expired states.
    swept: bool,
}

impl PinnedStates {
    fn lock(&self) -> MutexGuard<'_, PinTable> {
        lock(&self.0)
    }

    /// Pins a state for the next page.
    pub(super) fn keep(self: &Arc<Self>, state: AppliedState) {
        let mut table = self.lock();
        table.expire();
        table.take(state.id.index);
        if table.states.len() >= MAX_PINNED {
            table.states.remove(0);
        }
        table.states.push((Instant::now(), state));
        if !std::mem::replace(&mut table.swept, true) {
            tokio::spawn(sweep(Arc::downgrade(self)));
        }
    }

    /// The state at `index`, pinned or `now`.
    pub(super) fn state(&self, index: LogIndex, now: AppliedState) -> Result<AppliedState, Status> {
        if now.id.index == index {
            return Ok(now);
        }
        let mut table = self.lock();
        table.expire();
        if let Some(state) = table.take(index) {
            table.states.push((Instant::now(), Arc::clone(&state)));
            return Ok(state);
        }
        let detail = Compacted { oldest: now.id.index, certainty: Certainty::NotApplied as i32 };
        let text = format!(
            "the state at index {index}, from which this list is read, is not kept here; ask the node that \
             returned the first page, or begin again"
        );
        Err(with_detail(Code::OutOfRange, text, &detail))
    }
}

impl PinTable {
    fn take(&mut self, index: LogIndex) -> Option<AppliedState> {
        let at = self.states.iter().position(|(_, state)| state.id.index == index)?;
        Some(self.states.remove(at).1)
    }

    fn expire(&mut self) {
        self.states.retain(|(used, _)| used.elapsed() < PIN_TTL);
    }
}

/// Removes expired states until none is left.
async fn sweep(pinned: Weak<PinnedStates>) {
    loop {
        tokio::time::sleep(PIN_TTL / 4).await;
        let Some(pinned) = pinned.upgrade() else {
            return;
        };
        let mut pinned = pinned.lock();
        pinned.expire();
        if pinned.states.is_empty() {
            pinned.swept = false;
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{ListGroupsRequest, ListServicesRequest, OffsetRecord};
    use crate::types::LogId;

    fn state(index: LogIndex) -> AppliedState {
        Arc::new(Applied { id: LogId { term: 1, index }, time_us: 0, digest: 0, state_digest: 0, view: Arc::default() })
    }

    #[tokio::test(start_paused = true)]
    async fn states_are_kept_for_a_limited_time_and_number() {
        let pinned = Arc::new(PinnedStates::default());
        let weak: Vec<_> = (1..=MAX_PINNED as u64)
            .map(|index| {
                let state = state(index);
                let weak = Arc::downgrade(&state);
                pinned.keep(state);
                weak
            })
            .collect();
        let gone = |index| pinned.state(index, state(999)).is_err();

        // The least recently used state is dropped.
        assert!(!gone(1));
        pinned.keep(state(100));
        assert!(gone(2) && !gone(1) && !gone(3) && !gone(100));
        assert!(!gone(999), "that of now needs no keeping");

        tokio::time::sleep(PIN_TTL / 2).await;
        assert!(!gone(1));
        tokio::time::sleep(PIN_TTL / 2 + Duration::from_secs(1)).await;
        assert!(gone(3) && !gone(1));

        // Expired states are removed without another request.
        tokio::time::sleep(PIN_TTL * 2).await;
        assert!(weak.iter().all(|state| state.strong_count() == 0));
        assert!(!pinned.lock().swept);

        // The task starts again with the next state.
        let next = state(200);
        let weak = Arc::downgrade(&next);
        pinned.keep(next);
        tokio::time::sleep(PIN_TTL * 2).await;
        assert_eq!(weak.strong_count(), 0);
    }

    #[test]
    fn pages_end_by_count_or_bytes_and_never_between_equal_positions() {
        let records = |count: u32, source: &str| {
            let source_id = source.to_owned();
            (0..count).map(move |partition| {
                let record = OffsetRecord { source_id: source_id.clone(), partition, ..OffsetRecord::default() };
                // Three records at each position.
                (Position::number("s", partition / 3), record)
            })
        };
        let fill = |size, count, source: &str| {
            let request = PageRequest { size, token: String::new() };
            let effort = Effort::unlimited();
            let mut page = Page::new(Some(&request), None, &effort);
            let filled = page.fill(records(count, source)).len();
            (filled, page.more)
        };

        assert_eq!(fill(4, 9, "s"), (6, true));
        assert_eq!(fill(6, 6, "s"), (6, false));
        assert_eq!(fill(0, 500, "s"), (102, true));
        assert_eq!(fill(u32::MAX, 5000, "s"), (1002, true));
        let large = "s".repeat(PAGE_BYTES / 2);
        assert_eq!(fill(1000, 9, &large), (3, true));
    }

    #[test]
    fn a_token_is_valid_for_one_request_only() {
        let effort = Effort::unlimited();
        let mut page = Page::new(None, None, &effort);
        (page.last, page.more) = (Some(Position::id("a")), true);
        let mut request = ListServicesRequest { service_name: Some("n".to_owned()), ..ListServicesRequest::default() };
        let given = page.next(&request, 7).expect("more");
        let with = |token: &str, size| {
            let token = token.to_owned();
            Some(PageRequest { size, token })
        };

        request.page = with(&given, 5);
        let decoded = token(&mut request).expect("its own").expect("a token");
        assert_eq!((decoded.index, decoded.after), (7, Some(Position::id("a"))));

        let refused = |status: Status| status.code() == Code::InvalidArgument;
        request.service_name = None;
        assert!(token(&mut request).is_err_and(refused));
        let mut other = ListGroupsRequest { page: with(&given, 0), ..ListGroupsRequest::default() };
        assert!(token(&mut other).is_err_and(refused));
        for wrong in ["!", "AAAA", &given[..given.len() - 4]] {
            request.page = with(wrong, 0);
            assert!(token(&mut request).is_err_and(refused), "{wrong}");
        }
    }
}
