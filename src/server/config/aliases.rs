//! Further variables for settings, most of them from Conveyor's present node, and its notation of peers.

use toml::Value;

use super::file::UNIX;

/// Many programs read a variable of this name, so it may be set for another one.
pub(super) const DATA_DIR: &str = "DATA_DIR";
pub(super) const GRPC_PORT: &str = "GRPC_PORT";

/// Section, key and value.
pub(super) type Setting = (&'static str, &'static str, Value);

/// The setting that a variable stands for, if it is an alias. `listen` is `[edge] listen` of the settings file.
///
/// # Errors
/// If the value is invalid.
pub(super) fn setting(name: &str, value: &str, listen: Option<&str>) -> Result<Option<Setting>, String> {
    let text = || Value::String(value.to_owned());
    Ok(Some(match name {
        "RAFT_NODE_ID" => ("node", "id", node_id(value)),
        DATA_DIR => ("node", "data_dir", text()),
        "RAFT_PEERS" => ("peers", "list", peers(value.split(','))?),
        // Kubernetes sets this variable to `tcp://ADDRESS:PORT` if there is a service named grpc.
        GRPC_PORT if value.starts_with("tcp://") => return Ok(None),
        GRPC_PORT => match value.parse::<u16>() {
            // A unix socket has no port to change.
            Ok(_) if listen.is_some_and(|listen| listen.starts_with(UNIX)) => return Ok(None),
            Ok(port) => {
                let host = listen.map_or("0.0.0.0", |listen| listen.rsplit_once(':').map_or(listen, |(host, _)| host));
                ("edge", "listen", format!("{host}:{port}").into())
            }
            Err(_) => return Err(format!("{value:?} is not a port")),
        },
        // Earlier releases refuse the key and its own variable. They ignore this one, so a rollback need not remove it.
        "CONVEYOR_RAFT_HOLD_UPGRADES" => match value.trim().to_ascii_lowercase().as_str() {
            "" => return Ok(None),
            "true" | "1" => ("node", "hold_upgrades", true.into()),
            "false" | "0" => ("node", "hold_upgrades", false.into()),
            _ => return Err(format!("{value:?} is neither true nor false")),
        },
        _ => return Ok(None),
    }))
}

/// `[node] id` as a number if it is one.
pub(super) fn node_id(text: &str) -> Value {
    match text.parse::<i64>() {
        Ok(number) => number.into(),
        Err(_) => text.into(),
    }
}

/// `[peers] list` from `ID:HOST:PORT` items.
///
/// # Errors
/// If an item is invalid. Ignoring it would change the quorum.
pub(super) fn peers<'a>(texts: impl Iterator<Item = &'a str>) -> Result<Value, String> {
    let peers = texts.map(|text| peer(text).ok_or(format!("{text:?}: write ID:HOST:PORT")));
    Ok(Value::Array(peers.collect::<Result<_, _>>()?))
}

fn peer(text: &str) -> Option<Value> {
    let (id, address) = text.split_once(':')?;
    let id: i64 = id.parse().ok()?;
    let (host, port) = address.rsplit_once(':')?;
    port.parse::<u16>().ok()?;
    if id < 1 || host.is_empty() {
        return None;
    }
    let entry = [("id".to_owned(), Value::Integer(id)), ("addr".to_owned(), Value::String(address.to_owned()))];
    Some(Value::Table(entry.into_iter().collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_does_not_parse_is_an_error() {
        for good in ["2:b:50052", "3:10.0.0.3:1", "4:[::1]:50052"] {
            assert!(peers([good].into_iter()).is_ok(), "{good}");
        }
        for bad in ["", "b:50052", "2:b", "2::50052", "0:b:1", "x:b:1", "2:b:port", "2:b:99999"] {
            let refused = peers(["1:a:1", bad].into_iter()).expect_err(bad);
            assert!(refused.contains(&format!("{bad:?}")), "{refused}");
        }
    }
}
