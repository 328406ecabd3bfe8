//! Kubernetes' rules for names. The router accepts more, but such a manifest could not be given to Conveyor's operator.

use crate::proto::conveyor_etl::router::PipelineConfig;

fn is_word(text: &str, longest: usize, inside: &str) -> bool {
    let is_plain = |character: char| character.is_ascii_lowercase() || character.is_ascii_digit();
    text.len() <= longest
        && text.starts_with(is_plain)
        && text.ends_with(is_plain)
        && text.chars().all(|character| is_plain(character) || inside.contains(character))
}

fn is_subdomain(text: &str) -> bool {
    text.len() <= 253 && text.split('.').all(|part| is_word(part, 253, "-"))
}

fn is_label(key: &str, value: &str) -> bool {
    let is_part = |text: &str| is_word(&text.to_ascii_lowercase(), 63, "-_.");
    let is_key = match key.split_once('/') {
        Some((prefix, name)) => is_subdomain(prefix) && is_part(name),
        None => is_part(key),
    };
    is_key && (value.is_empty() || is_part(value))
}

/// A warning for each name that Kubernetes would refuse.
pub(super) fn warnings(config: &PipelineConfig) -> Vec<String> {
    let mut found = Vec::new();
    let mut warn = |what, text: &str, rule| {
        found.push(format!(
            "Kubernetes would refuse the {what} {text:?}: use at most {rule}, with a letter or digit at each end"
        ));
    };

    let services = config.stages.iter().map(|stage| &stage.name);
    for full in [&config.id].into_iter().chain(services) {
        let (namespace, name) = full.split_once('/').unzip();
        if let Some(namespace) = namespace.filter(|namespace| !is_word(namespace, 63, "-")) {
            warn("namespace", namespace, "63 of a-z, 0-9 and '-'");
        }
        let name = name.unwrap_or(full);
        if !is_subdomain(name) {
            warn("name", name, "253 of a-z, 0-9, '-' and '.'");
        }
    }

    for (key, value) in &config.metadata {
        if !is_label(key, value) {
            let rule = "63 letters, digits, '-', '_' and '.' on each side";
            warn("label", &format!("{key}={value}"), rule);
        }
    }
    found
}
