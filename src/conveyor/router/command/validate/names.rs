//! Ids that look like others, and endpoints that are none. Logs may hold both, so `apply` takes them; they are refused
//! where commands come in.

use super::is_printable_ascii;
use crate::router::command::{FrequentCommand, RouterCommand, StageAssignment, StageTarget};
use crate::state_machine::CommandError;

type Check = Result<(), CommandError>;

impl RouterCommand {
    /// Refuses ids with a space at an end or with a character that cannot be seen, and endpoints that are no address.
    /// The client edge calls this for new records. Ids that only refer to a record are not checked, so that one
    /// that exists can be renewed and removed.
    ///
    /// # Errors
    /// Names the first such field, and the character.
    pub fn validate_names(&self) -> Result<(), CommandError> {
        match self {
            Self::RegisterService { service_id, service_type, endpoint, service_name, group_id, .. } => {
                id("service_id", service_id)?;
                id("service_type", service_type)?;
                id("service_name", service_name)?;
                ids("group_id", group_id)?;
                address("endpoint", endpoint)
            }
            Self::RegisterSidecar { sidecar_id, endpoint, services, pod_name, namespace, .. } => {
                id("sidecar_id", sidecar_id)?;
                id("pod_name", pod_name)?;
                id("namespace", namespace)?;
                for service in services {
                    id("service_name", &service.service_name)?;
                    id("service_type", &service.service_type)?;
                    address("local_endpoint", &service.local_endpoint)?;
                }
                address("endpoint", endpoint)
            }
            Self::CreatePipeline { pipeline_id, .. } => id("pipeline_id", pipeline_id),
            Self::AssignPipeline { pipeline_id, stages, .. } => {
                id("pipeline_id", pipeline_id)?;
                stages.iter().try_for_each(stage)
            }
            Self::JoinGroup { group_id, stage_id, .. } | Self::EnterGroup { group_id, stage_id, .. } => {
                id("group_id", group_id).and(id("stage_id", stage_id))
            }
            Self::SaveServiceCheckpoint { service_id, checkpoint_id, source_offsets, .. } => {
                id("service_id", service_id)?;
                id("checkpoint_id", checkpoint_id)?;
                ids("source_offsets", source_offsets.keys())
            }
            Self::CommitGroupOffsets { offsets, .. } | Self::ResetGroupOffsets { offsets, .. } => {
                ids("offsets", offsets.keys())
            }
            Self::ReportSource { source_id, .. } | Self::ResetWatermark { source_id, .. } => id("source_id", source_id),
            _ => self.frequent().map_or(Ok(()), |frequent| frequent.validate_names()),
        }
    }
}

impl FrequentCommand<'_> {
    /// [`RouterCommand::validate_names`].
    pub(crate) fn validate_names(&self) -> Check {
        match self {
            Self::RenewLease { .. } => Ok(()),
            Self::CommitSourceOffset { source_id, .. }
            | Self::AdvanceWatermark { source_id, .. }
            | Self::CommitPartitionOffset { source_id, .. }
            | Self::CommitGroupOffset { source_id, .. } => id("source_id", source_id),
        }
    }
}

/// Whether a command concerns a record that exists: its writer must be able to go on under the name that it has.
#[cfg(feature = "grpc")]
impl crate::router::RouterState {
    pub(crate) fn has_record_of(&self, command: &RouterCommand) -> bool {
        use RouterCommand as C;
        match command {
            C::RegisterService { service_id, endpoint, .. } => {
                let known = self.services.get(service_id.as_str());
                known.is_some_and(|known| *known.endpoint == **endpoint)
            }
            C::RegisterSidecar { sidecar_id, endpoint, .. } => {
                let known = self.sidecars.get(sidecar_id.as_str());
                known.is_some_and(|known| *known.endpoint == **endpoint)
            }
            C::JoinGroup { group_id, .. } | C::EnterGroup { group_id, .. } => {
                self.groups.contains_key(group_id.as_str())
            }
            C::SaveServiceCheckpoint { service_id, .. } => {
                self.checkpoints.service_checkpoints.contains_key(service_id.as_str())
            }
            C::CommitGroupOffsets { group_id, offsets, .. } | C::ResetGroupOffsets { group_id, offsets } => {
                let mut odd = offsets.keys().filter(|source| id("", source).is_err());
                odd.all(|source| self.has_source(source, Some(group_id)))
            }
            C::CommitGroupOffset { group_id, source_id, .. } | C::CommitPartitionOffset { group_id, source_id, .. } => {
                self.has_source(source_id, Some(group_id))
            }
            C::CommitSourceOffset { source_id, .. }
            | C::AdvanceWatermark { source_id, .. }
            | C::ReportSource { source_id, .. }
            | C::ResetWatermark { source_id, .. } => self.has_source(source_id, None),
            _ => false,
        }
    }

    fn has_source(&self, source: &str, group: Option<&str>) -> bool {
        self.source_offsets(source, None).next().is_some()
            || self.global_watermark(source).is_some()
            || group.is_some_and(|group| self.group_offsets(group, Some(source)).next().is_some())
    }
}

fn stage(stage: &StageAssignment) -> Check {
    id("stage_id", &stage.stage_id)?;
    match &stage.target {
        StageTarget::Local { endpoint } => address("endpoint", endpoint),
        StageTarget::Remote { sidecar_id, endpoint } => id("sidecar_id", sidecar_id).and(address("endpoint", endpoint)),
    }
}

fn refused(field: &str, why: impl Into<String>) -> Check {
    Err(CommandError { field: field.into(), why: why.into() })
}

fn ids<'a>(field: &str, all: impl IntoIterator<Item = &'a String>) -> Check {
    all.into_iter().try_for_each(|each| id(field, each))
}

fn id(field: &str, id: &str) -> Check {
    if id.starts_with(' ') {
        return refused(field, "must not begin with a space (U+0020)");
    }
    if id.ends_with(' ') {
        return refused(field, "must not end with a space (U+0020)");
    }

    if is_printable_ascii(id) {
        return Ok(());
    }
    for (nth, character) in (1_usize..).zip(id.chars()) {
        if let Some(name) = unseen(character) {
            let code = u32::from(character);
            return refused(field, format!("character {nth} is {name} (U+{code:04X}): remove it"));
        }
    }
    Ok(())
}

/// The name of a character that shows as a space or not at all.
fn unseen(character: char) -> Option<&'static str> {
    Some(match u32::from(character) {
        0x20..0x7F => return None,
        0x09 => "a tab",
        0x0A | 0x0D => "a line break",
        _ if character.is_control() => "a control character",
        0xA0 | 0x2007 | 0x202F => "a no-break space",
        0xAD => "a soft hyphen",
        0x2011 => "a no-break hyphen",
        0x200B => "a zero-width space",
        0x200C => "a zero-width non-joiner",
        0x200D => "a zero-width joiner",
        0xFEFF => "a byte-order mark",
        0x61C | 0x200E | 0x200F | 0x202A..=0x202E | 0x2066..=0x2069 => "a text direction mark",
        0xFE00..=0xFE0F | 0xE0100..=0xE01EF => "a variation selector",
        0x115F | 0x1160 | 0x2800 | 0x3164 | 0xFFA0 => "a blank filler",
        // The rest of Unicode's Default_Ignorable_Code_Point, and annotation marks.
        0x34F
        | 0x17B4
        | 0x17B5
        | 0x180B..=0x180F
        | 0x2060..=0x206F
        | 0xFFF0..=0xFFFB
        | 0x1BCA0..=0x1BCA3
        | 0x1D173..=0x1D17A
        | 0xE0000..=0xE0FFF => "invisible",
        _ if character.is_whitespace() => "a special space",
        _ => return None,
    })
}

/// An endpoint may be left out.
fn address(field: &str, endpoint: &str) -> Check {
    id(field, endpoint)?;
    if endpoint.is_empty() || is_address(endpoint) {
        Ok(())
    } else {
        refused(field, "must be HOST:PORT, a URL or unix:PATH")
    }
}

fn is_address(endpoint: &str) -> bool {
    if let Some(path) = endpoint.strip_prefix("unix:") {
        return !path.is_empty();
    }
    if endpoint.contains(' ') {
        return false;
    }
    if let Some((scheme, rest)) = endpoint.split_once("://") {
        return !scheme.is_empty() && !rest.is_empty();
    }
    // Conveyor's sidecars write an IPv6 address without brackets.
    let authority = endpoint.split('/').next().unwrap_or_default();
    authority.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
}
