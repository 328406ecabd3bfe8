//! A response in protobuf, for the follower that forwarded the command.
//!
//! A follower that cannot read the response of a newer release takes its own.

use prost::Message;

use super::{CommandOutput, KINDS, Outcome, Rejection, RouterResponse};
use crate::proto::Answer;
use crate::proto::fields::FieldWriter;

#[derive(Clone, PartialEq, Message)]
struct PeerResponse {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    time_ms: u64,
    #[prost(bool, tag = "4")]
    duplicate: bool,
    #[prost(bool, tag = "5")]
    unchanged: bool,
    /// The variant of the output, by its [number](CommandOutput::number).
    #[prost(uint32, tag = "6")]
    output: u32,
    #[prost(message, optional, tag = "7")]
    answer: Option<Answer>,
    #[prost(message, optional, tag = "8")]
    rejection: Option<PeerRejection>,
}

#[derive(Clone, PartialEq, Message)]
struct PeerRejection {
    /// As [`Rejection::reason`].
    #[prost(string, tag = "1")]
    reason: String,
    #[prost(uint64, tag = "2")]
    number: u64,
    #[prost(string, repeated, tag = "3")]
    texts: Vec<String>,
}

impl RouterResponse {
    /// Encodes it for a follower, as a [`PeerResponse`].
    pub(crate) fn to_peer(&self) -> Option<Vec<u8>> {
        // The responses to frequent commands fit.
        let mut bytes = Vec::with_capacity(128);
        let mut fields = FieldWriter(&mut bytes);
        fields
            .number(1, self.index)
            .number(2, self.term)
            .number(3, self.time_ms)
            .number(4, self.duplicate.into())
            .number(5, matches!(self.outcome, Outcome::Unchanged(_)).into());

        match &self.outcome {
            Outcome::Applied(output) | Outcome::Unchanged(output) => {
                fields.number(6, output.number().into()).message(7, |answer| output.write(answer.0))
            }
            Outcome::Rejected(rejection) => fields.message(8, |message| {
                PeerRejection::new(rejection).encode_raw(message.0);
            }),
        };
        Some(bytes)
    }

    /// Decodes what [`to_peer`](Self::to_peer) returned.
    pub(crate) fn from_peer(bytes: &[u8]) -> Option<Self> {
        let message = PeerResponse::decode(bytes).ok()?;
        let outcome = match (message.answer, message.unchanged) {
            (Some(answer), false) => Outcome::Applied(CommandOutput::read(message.output, answer)?),
            (Some(answer), true) => Outcome::Unchanged(CommandOutput::read(message.output, answer)?),
            (None, _) => Outcome::Rejected(message.rejection?.into_rejection()?),
        };
        Some(Self {
            index: message.index,
            term: message.term,
            time_ms: message.time_ms,
            duplicate: message.duplicate,
            outcome,
        })
    }
}

impl PeerRejection {
    fn new(rejection: &Rejection) -> Self {
        let mut number = rejection.current().unwrap_or_default();
        let texts: Vec<&str> = match rejection {
            Rejection::Invalid { field, why } => vec![field, why],
            Rejection::LimitExceeded { which, .. } => vec![which],
            Rejection::NotFound { kind, id } | Rejection::Duplicate { kind, id } => vec![kind, id],
            Rejection::StageMismatch { current } => vec![current],
            Rejection::NotMember { id } => vec![id],
            Rejection::NotOwner { partition, owner } => {
                number = (*partition).into();
                owner.as_deref().into_iter().collect()
            }
            Rejection::AlreadyExists { .. }
            | Rejection::VersionMismatch { .. }
            | Rejection::Behind { .. }
            | Rejection::StaleGeneration { .. }
            | Rejection::FenceRequired { .. } => Vec::new(),
            Rejection::GroupInUse { members } => {
                number = *members;
                Vec::new()
            }
        };
        Self { reason: rejection.reason().to_owned(), number, texts: texts.into_iter().map(str::to_owned).collect() }
    }

    fn into_rejection(self) -> Option<Rejection> {
        let number = self.number;
        let mut texts = self.texts.into_iter();
        let kind = |word: String| KINDS.into_iter().find(|kind| *kind == word);
        Some(match self.reason.as_str() {
            "Invalid" => Rejection::Invalid { field: texts.next()?, why: texts.next()? },
            "LimitExceeded" => Rejection::LimitExceeded { which: texts.next()?, limit: number },
            "NotFound" => Rejection::NotFound { kind: kind(texts.next()?)?, id: texts.next()? },
            "Duplicate" => Rejection::Duplicate { kind: kind(texts.next()?)?, id: texts.next()? },
            "StageMismatch" => Rejection::StageMismatch { current: texts.next()?.into() },
            "NotMember" => Rejection::NotMember { id: texts.next()? },
            "NotOwner" => {
                Rejection::NotOwner { partition: number.try_into().ok()?, owner: texts.next().map(Into::into) }
            }
            "AlreadyExists" => Rejection::AlreadyExists { version: number },
            "VersionMismatch" => Rejection::VersionMismatch { current: number },
            "Behind" => Rejection::Behind { current: number },
            "StaleGeneration" => Rejection::StaleGeneration { current: number },
            "GroupInUse" => Rejection::GroupInUse { members: number },
            "FenceRequired" => Rejection::FenceRequired { current: number },
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The router's model sends all kinds of responses through the codec.
    #[test]
    fn a_response_has_these_bytes() {
        let response = RouterResponse {
            index: 9,
            term: 2,
            time_ms: 5,
            duplicate: false,
            outcome: Outcome::Applied(CommandOutput::Offset { current: 7 }),
        };
        let bytes = [8, 9, 16, 2, 24, 5, 48, 8, 58, 2, 56, 7];
        assert_eq!(response.to_peer().as_deref(), Some(&bytes[..]));
        assert_eq!(RouterResponse::from_peer(&bytes), Some(response));

        let newer = [8, 9, 48, 99, 58, 0];
        for unread in [&newer[..], &bytes[..11], &[]] {
            assert_eq!(RouterResponse::from_peer(unread), None);
        }
    }
}
