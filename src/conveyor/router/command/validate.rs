//! Validation of a command without the state: before it is encoded, and again before it is applied.

mod names;

use std::collections::{BTreeMap, BTreeSet};

use super::{
    EventTime, FrequentCommand, LocalService, Placement, Replica, RouterCommand, SourceWatermark, StageAssignment,
    StageTarget, limits,
};
use crate::router::{Health, Rejection};
use crate::state_machine::CommandError;

pub(super) type Check = Result<(), Rejection>;

/// The type of a command's field. Its values are checked by their type, and texts also by the field's name.
pub(super) trait Valid {
    fn check(&self, field: &str) -> Check;
}

fn invalid(field: &str, why: impl Into<String>) -> Check {
    Err(Rejection::Invalid { field: field.into(), why: why.into() })
}

/// Refuses a `count` of `which` over `limit`.
pub(crate) fn at_most(which: &str, count: usize, limit: usize) -> Check {
    if count <= limit {
        return Ok(());
    }
    Err(Rejection::LimitExceeded { which: which.into(), limit: limit as u64 })
}

#[inline(always)]
fn is_printable_ascii(text: &str) -> bool {
    // Without an early exit the compiler checks many bytes at once: this runs for every id of a command.
    let odd = |byte: u8| !matches!(byte, 0x20..0x7f);
    let plain = |bytes: &[u8]| bytes.iter().fold(true, |plain, &byte| plain & !odd(byte));
    let bytes = text.as_bytes();
    match bytes.last_chunk::<16>() {
        // The last chunk overlaps the others, which saves a loop over single bytes.
        Some(last) => plain(last) && bytes.as_chunks::<16>().0.iter().all(|chunk| plain(chunk)),
        None => plain(bytes),
    }
}

/// Text without control characters, bounded.
#[inline]
fn text(field: &str, text: &str, limit: usize) -> Check {
    at_most(field, text.len(), limit)?;
    if !is_printable_ascii(text) && text.chars().any(char::is_control) {
        return invalid(field, "must have no control characters");
    }
    Ok(())
}

fn id(field: &str, id: &str) -> Check {
    if id.is_empty() {
        return invalid(field, "must not be empty");
    }
    text(field, id, limits::MAX_ID)
}

fn optional_id(field: &str, value: Option<&str>) -> Check {
    value.map_or(Ok(()), |value| id(field, value))
}

fn kind(field: &str, kind: &str) -> Check {
    text(field, kind, limits::MAX_TYPE)?;
    if kind.chars().any(char::is_uppercase) {
        return invalid(field, "must be lower case");
    }
    Ok(())
}

pub(crate) fn parse_health(word: &str) -> Result<Health, Rejection> {
    word.parse().map_err(|error| Rejection::Invalid { field: "health".into(), why: format!("{error}") })
}

fn lease(lease_ms: u32) -> Check {
    match lease_ms {
        0 | limits::MIN_LEASE_MS..=limits::MAX_LEASE_MS => Ok(()),
        _ => invalid(
            "lease_ms",
            format!("must be 0 (never expires) or {} to {}", limits::MIN_LEASE_MS, limits::MAX_LEASE_MS),
        ),
    }
}

/// Any value is valid.
macro_rules! any {
    ($($type:ty)*) => {$(
        impl Valid for $type {
            fn check(&self, _field: &str) -> Check {
                Ok(())
            }
        }
    )*};
}

any! { bool u64 Option<u32> Option<u64> BTreeMap<u32, u64> }

impl Valid for u32 {
    fn check(&self, field: &str) -> Check {
        match field {
            "lease_ms" => lease(*self),
            _ => Ok(()),
        }
    }
}

impl Valid for String {
    fn check(&self, field: &str) -> Check {
        match field {
            "endpoint" => text(field, self, limits::MAX_ENDPOINT),
            "name" | "service_name" | "pod_name" | "namespace" => text(field, self, limits::MAX_NAME),
            "health" => parse_health(self).map(drop),
            "service_type" => {
                kind(field, self)?;
                id(field, self)
            }
            _ => id(field, self),
        }
    }
}

impl Valid for Option<String> {
    fn check(&self, field: &str) -> Check {
        optional_id(field, self.as_deref())
    }
}

impl Valid for Vec<String> {
    fn check(&self, field: &str) -> Check {
        self.iter().try_for_each(|each| id(field, each))
    }
}

impl Valid for Vec<u8> {
    fn check(&self, field: &str) -> Check {
        let limit = match field {
            "config" => limits::MAX_CONFIG,
            _ => limits::MAX_CHECKPOINT,
        };
        at_most(field, self.len(), limit)
    }
}

impl Valid for Option<EventTime> {
    fn check(&self, field: &str) -> Check {
        match self {
            Some(EventTime { nanos, .. }) if !(0..1_000_000_000).contains(nanos) => {
                invalid(field, "nanos must be 0 to 999999999")
            }
            _ => Ok(()),
        }
    }
}

impl Valid for BTreeMap<u32, SourceWatermark> {
    fn check(&self, _field: &str) -> Check {
        self.values().try_for_each(|watermark| watermark.event_time.check("event_time"))
    }
}

/// Labels, or the health of services by name.
impl Valid for BTreeMap<String, String> {
    fn check(&self, field: &str) -> Check {
        if field == "health" {
            at_most(field, self.len(), limits::MAX_SIDECAR_SERVICES)?;
            return self.iter().try_for_each(|(name, value)| {
                id(field, name)?;
                parse_health(value).map(drop)
            });
        }
        at_most(field, self.len(), limits::MAX_LABELS)?;
        self.iter().try_for_each(|(key, value)| {
            if key.is_empty() {
                return invalid(field, "a key must not be empty");
            }
            text(field, key, limits::MAX_LABEL_KEY)?;
            text(field, value, limits::MAX_LABEL_VALUE)
        })
    }
}

/// Offsets by source and partition.
impl Valid for BTreeMap<String, BTreeMap<u32, u64>> {
    fn check(&self, field: &str) -> Check {
        self.keys().try_for_each(|source| id(field, source))
    }
}

/// Partitions by member.
impl Valid for BTreeMap<String, Vec<u32>> {
    fn check(&self, field: &str) -> Check {
        at_most(field, self.len(), limits::MAX_MEMBERS)?;
        self.keys().try_for_each(|service| id(field, service))?;
        let partitions = self.values().map(Vec::len).sum();
        at_most("partitions", partitions, limits::MAX_PARTITIONS)
    }
}

impl Valid for Vec<LocalService> {
    fn check(&self, field: &str) -> Check {
        at_most(field, self.len(), limits::MAX_SIDECAR_SERVICES)?;
        self.iter().try_for_each(|service| {
            id("service_name", &service.service_name)?;
            kind("service_type", &service.service_type)?;
            let endpoint = &service.local_endpoint;
            text("local_endpoint", endpoint, limits::MAX_ENDPOINT)
        })
    }
}

impl Valid for Vec<StageAssignment> {
    fn check(&self, field: &str) -> Check {
        at_most(field, self.len(), limits::MAX_STAGES)?;
        self.iter().try_for_each(|stage| {
            stage.stage_id.check("stage_id")?;
            match &stage.target {
                StageTarget::Local { endpoint } => endpoint.check("endpoint"),
                StageTarget::Remote { sidecar_id, endpoint } => {
                    sidecar_id.check("sidecar_id")?;
                    endpoint.check("endpoint")
                }
            }
        })
    }
}

impl Valid for Box<Placement> {
    fn check(&self, field: &str) -> Check {
        at_most("stages", self.stages.len(), limits::MAX_STAGES)?;
        at_most("sources", self.sources.len(), limits::MAX_STAGES)?;
        let mut seen = BTreeSet::new();
        for runner in &self.runners {
            id("sidecar_id", &runner.sidecar_id)?;
            if !seen.insert(&runner.sidecar_id) {
                return invalid(field, "names a sidecar twice");
            }
            if runner.stages.len() != runner.local_endpoints.len() {
                return invalid(field, "a runner needs one local endpoint for each stage");
            }
        }
        Ok(())
    }
}

impl Valid for Vec<Replica> {
    fn check(&self, _field: &str) -> Check {
        self.iter().try_for_each(|replica| {
            id("sidecar_id", &replica.sidecar_id)?;
            at_most("local_endpoints", replica.local_endpoints.len(), limits::MAX_STAGES)
        })
    }
}

/// The error before a command is proposed.
fn invalid_field(rejection: Rejection) -> CommandError {
    match rejection {
        Rejection::Invalid { field, why } => CommandError { field, why },
        Rejection::LimitExceeded { which, limit } => {
            CommandError { field: which, why: format!("over the limit of {limit}") }
        }
        other => CommandError { field: "command".into(), why: other.to_string() },
    }
}

impl RouterCommand {
    /// Checks the command's fields and sizes, without the state. Encoding it does the same.
    ///
    /// # Errors
    /// Names the first invalid field.
    pub fn validate(&self) -> Result<(), CommandError> {
        self.check().map_err(invalid_field)
    }

    pub(crate) fn check(&self) -> Check {
        if let Some(frequent) = self.frequent() {
            return frequent.check();
        }
        if let Self::ExpireLeases { sidecars, services } = self {
            at_most("ids", sidecars.len() + services.len(), limits::MAX_EXPIRED)?;
        }
        self.check_fields()
    }
}

impl FrequentCommand<'_> {
    /// [`RouterCommand::validate`].
    pub(super) fn validate(&self) -> Result<(), CommandError> {
        self.check().map_err(invalid_field)
    }

    /// [`RouterCommand::check`].
    pub(crate) fn check(&self) -> Check {
        match *self {
            Self::RenewLease { service_id } => id("service_id", service_id),
            Self::CommitSourceOffset { source_id, .. } => id("source_id", source_id),
            Self::AdvanceWatermark { source_id, event_time, .. } => {
                id("source_id", source_id)?;
                event_time.check("event_time")
            }
            Self::CommitPartitionOffset { group_id, source_id, .. } => {
                id("group_id", group_id)?;
                id("source_id", source_id)
            }
            Self::CommitGroupOffset { group_id, source_id, service_id, generation, .. } => {
                id("group_id", group_id)?;
                id("source_id", source_id)?;
                optional_id("service_id", service_id)?;
                match (service_id, generation) {
                    (Some(_), None) => invalid("generation", "must be stated with service_id"),
                    (None, Some(_)) => invalid("service_id", "must be stated with generation"),
                    _ => Ok(()),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_odd_character_is_found_at_every_place_of_a_text_of_any_length() {
        for len in 0..70 {
            let plain: String = " ~".chars().cycle().take(len).collect();
            assert!(is_printable_ascii(&plain), "{len}");
            for (at, odd) in (0..=len).flat_map(|at| ['\x1f', '\x7f', 'é'].map(|odd| (at, odd))) {
                let mut text = plain.clone();
                text.insert(at, odd);
                assert!(!is_printable_ascii(&text), "{text:?}");
            }
        }
    }
}
