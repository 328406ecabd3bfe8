//! Scrapes metrics and probes of a node.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::common::ports;
use crate::common::processes::{Site, TIMEOUT};
use crate::common::wait::retry;

/// Status and body.
pub(crate) fn get(port: u16, request: &str) -> Option<(u16, String)> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    let request = format!("{request} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    Some((status, body.to_owned()))
}

pub(crate) fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    retry(TIMEOUT, || look().ok_or(what))
}

/// With a listener for figures; returns its port.
pub(crate) fn scraped(site: &Site, node: u64) -> u16 {
    let port = ports::reserve();
    site.add_settings(node, &format!("[metrics]\nlisten = \"127.0.0.1:{port}\"\n"));
    port
}

pub(crate) fn value(figures: &str, series: &str) -> Option<f64> {
    let line = figures.lines().find(|line| line.starts_with(series))?;
    line.rsplit(' ').next()?.parse().ok()
}

#[track_caller]
pub(crate) fn assert_all_have_help(figures: &str) {
    let names = figures.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let lacking: Vec<_> = names.filter(|name| !figures.contains(&format!("# HELP {name} "))).collect();
    assert!(lacking.is_empty(), "without a help text: {lacking:?}");
}
