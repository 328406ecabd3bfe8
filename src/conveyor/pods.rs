//! The workload that a pod belongs to, by the name that Kubernetes gave it.
//!
//! | workload | pod |
//! |---|---|
//! | StatefulSet | `NAME-ORDINAL` |
//! | DaemonSet, Job | `NAME-RANDOM` |
//! | Deployment | `NAME-HASH-RANDOM` |
//! | CronJob | `NAME-MINUTES-RANDOM` |
//!
//! Kubernetes cuts what comes before `RANDOM` to 58 characters, so a long name loses the last dash, then the hash, and
//! then its own end.

const RANDOM_LEN: usize = 5;
const PREFIX_LEN: usize = 58;
/// The alphabet of random parts has no vowels, so a word at the end of a name is not taken for such a part.
const RANDOM: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
/// A template's hash is a 32-bit number, with these characters for its decimal digits.
const HASH: &[u8] = b"456789bcdf";
const DIGITS: &[u8] = b"0123456789";

fn consists_of(part: &str, alphabet: &[u8]) -> bool {
    !part.is_empty() && part.bytes().all(|byte| alphabet.contains(&byte))
}

/// Whether this may be a whole hash, or the minutes of a CronJob. Two hashes in a million are shorter than five
/// characters, but so are words such as `db`.
fn is_hash(part: &str) -> bool {
    match part.len() {
        5..=7 => consists_of(part, HASH),
        8..=10 => consists_of(part, RANDOM) || part.bytes().all(|byte| byte.is_ascii_hexdigit()),
        _ => false,
    }
}

/// The name of a pod without its random part, if Kubernetes may have cut it.
pub(super) fn cut_pod(pod: &str) -> Option<&str> {
    let (prefix, random) = pod.split_at_checked(PREFIX_LEN)?;
    (random.len() == RANDOM_LEN && consists_of(random, RANDOM)).then_some(prefix)
}

/// What the names of its pods keep of a workload's name, if that leaves no room for a dash.
pub(super) fn cut_workload(name: &str) -> Option<&str> {
    name.get(..PREFIX_LEN)
}

/// The name of a pod without the suffix that Kubernetes adds.
pub(super) fn workload(pod: &str) -> &str {
    if let Some(prefix) = cut_pod(pod).filter(|prefix| !prefix.ends_with('-')) {
        let begins_hash = |part: &str| part.len() <= 10 && (consists_of(part, HASH) || consists_of(part, DIGITS));
        return match prefix.rsplit_once('-') {
            Some((name, hash)) if begins_hash(hash) || is_hash(hash) => name,
            _ => prefix,
        };
    }
    let Some((rest, last)) = pod.rsplit_once('-') else {
        return pod;
    };
    match rest.rsplit_once('-') {
        Some((name, hash)) if last.len() == RANDOM_LEN && is_hash(hash) => name,
        _ if consists_of(last, DIGITS) || (last.len() == RANDOM_LEN && consists_of(last, RANDOM)) => rest,
        _ => pod,
    }
}

/// The names that a pod's workload may have. `export-20240101-h8r2w` may belong to a CronJob `export` or to a Job
/// `export-20240101`.
pub(super) fn workloads(pod: &str) -> impl Iterator<Item = &str> {
    let name = workload(pod);
    let longer = pod.rsplit_once('-').map(|(rest, _)| rest).filter(|rest| {
        let middle = rest.get(name.len() + 1..);
        middle.is_some_and(|middle| middle.len() < 8 || !consists_of(middle, HASH))
    });
    [name].into_iter().chain(longer)
}

/// Whether Kubernetes may have given this name to a pod of that workload.
pub(super) fn belongs_to(pod: &str, name: &str) -> bool {
    workloads(pod).any(|workload| workload == name)
        || cut_pod(pod).is_some_and(|prefix| cut_workload(name) == Some(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_loses_only_the_suffix_that_kubernetes_adds() {
        for (pod, expected) in [
            ("mask-5f6d7c8b9d-n4t6v", &["mask"][..]),
            ("mask-pii-75b9c8d4f7-h8r2w", &["mask-pii"]),
            ("mask-v2-75b9c8d4-h8r2w", &["mask-v2"]),
            ("mask-29012345-h8r2w", &["mask", "mask-29012345"]),
            ("mask-pii-h8r2w", &["mask-pii"]),
            ("mask-db-h8r2w", &["mask-db"]),
            ("mask-pgsql9-h8r2w", &["mask-pgsql9"]),
            ("mask-secret-h8r2w", &["mask-secret"]),
            ("mask-pii-0", &["mask-pii"]),
            ("mask-2-10", &["mask-2"]),
            ("mask-cards", &["mask-cards"]),
            ("mask", &["mask"]),
            ("mask-", &["mask-"]),
        ] {
            assert_eq!(Vec::from_iter(workloads(pod)), expected, "{pod}");
        }
    }

    #[test]
    fn pods_belong_to_workloads_with_names_of_any_length() {
        for (word, len) in ["orders-", "a", "é"].into_iter().flat_map(|word| (0..70).map(move |len| (word, len))) {
            let name = String::from_iter(word.chars().cycle().take(len)) + "ee";
            assert!(belongs_to(&format!("{name}-12"), &name));
            for middle in ["", "75b9c8d4f7-", "75b9c8d4f-", "75b9c8-", "75b9c-", "29012345-"] {
                let prefix = format!("{name}-{middle}");
                let pod = format!("{}h8r2w", &prefix[..prefix.len().min(58)]);
                assert!(belongs_to(&pod, &name), "{pod}");
                assert!(!belongs_to(&pod, "orders"), "{pod}");
                assert_eq!(belongs_to(&pod, &format!("{name}-eu")), name.len() >= 57, "{pod}");
            }
        }
    }
}
