//! Draws the stages of a pipeline from top to bottom, each with its sidecars or with what it waits for.

use serde::Serialize;

use crate::commands::output::wrapped;
use crate::proto::StageSidecar;

/// The most sidecars that are drawn for a stage when the width is limited. A source may have thousands.
const DRAWN: usize = 8;

#[derive(Default, Serialize)]
pub(super) struct Stage {
    pub(super) id: String,
    pub(super) service: String,
    /// `source`, `transform` or `sink`; empty if the pipeline does not say.
    pub(super) service_type: String,
    /// The ids of the stages that get its records.
    pub(super) next: Vec<String>,
    pub(super) sidecars: Vec<StageSidecar>,
    /// The other namespaces that it keeps from an earlier release.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) kept_in: Vec<String>,
    /// Why it has no sidecar.
    pub(super) waits_for: Option<String>,
}

pub(super) fn draw(stages: &[Stage], width: Option<usize>) -> String {
    let mut lines = Vec::new();
    for (at, stage) in stages.iter().enumerate() {
        let below = stages.get(at + 1);
        let is_chain = below.is_some_and(|below| stage.next == [&*below.id]);
        let margin = if is_chain { "  |   " } else { "      " };
        let kind = Some(&stage.service_type).filter(|kind| !kind.is_empty());
        let kind = kind.map(|kind| format!("{kind}, ")).unwrap_or_default();
        let title = format!("{} ({kind}stage {})", stage.service, stage.id);
        lines.push(wrapped("  ", margin, &title, width));

        let mut add = |text: &str| lines.push(wrapped(margin, &format!("{margin}  "), text, width));
        let most = width.map_or(usize::MAX, |_| DRAWN);
        for sidecar in stage.sidecars.iter().take(most) {
            match &*sidecar.state {
                "active" => add(&format!("on {}", sidecar.sidecar_id)),
                state => add(&format!("on {} ({state})", sidecar.sidecar_id)),
            }
        }
        if let more @ 1.. = stage.sidecars.len().saturating_sub(most) {
            add(&format!("and on {more} more; --wide shows all"));
        }

        for namespace in &stage.kept_in {
            add(&format!(
                "kept in the namespace {namespace}, with its checkpoints, as placed before the upgrade, until its \
                 selector changes or its own namespace offers a match; name {namespace}/{} to make it stay",
                stage.service
            ));
        }
        if let Some(reason) = &stage.waits_for {
            add(&format!("waits for {reason}"));
        }

        if is_chain {
            lines.push("  v".to_owned());
        } else if !stage.next.is_empty() {
            add(&format!("-> {}", stage.next.join(", ")));
        }
    }
    lines.join("\n")
}

#[cfg(test)]
#[test]
fn a_chain_has_arrows_and_a_branch_names_its_targets() {
    let stage = |id: &str, next: &[&str]| Stage {
        id: id.to_owned(),
        service: id.to_uppercase(),
        next: next.iter().copied().map(str::to_owned).collect(),
        ..Stage::default()
    };
    let mut stages = [stage("a", &["b"]), stage("b", &["c", "d"]), stage("c", &[]), stage("d", &[])];
    stages[0].sidecars = vec![StageSidecar { sidecar_id: "shop/a-0".to_owned(), state: "joining".to_owned() }];
    stages[2].waits_for = Some("a sidecar that offers c".to_owned());

    let drawn = [
        "  A (stage a)",
        "  |   on shop/a-0 (joining)",
        "  v",
        "  B (stage b)",
        "      -> c, d",
        "  C (stage c)",
        "      waits for a sidecar that",
        "        offers c",
        "  D (stage d)",
    ];
    assert_eq!(draw(&stages, Some(30)), drawn.join("\n"));
}
