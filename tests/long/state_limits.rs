//! A state that nears one of its limits, which takes thousands of commands.

use conveyor_raft::RouterCommand;
use conveyor_raft::router::limits;

use crate::common;
use crate::common::processes::Site;
use crate::support::client::{Caller, apply_all};
use crate::support::metrics::{get, scraped, until, value};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_warns_before_the_state_reaches_a_limit() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let port = scraped(&site, 1);
    let _node = site.start(1);
    let create =
        |nth| RouterCommand::CreatePipeline { pipeline_id: format!("p{nth}"), name: String::new(), config: Vec::new() };
    apply_all(&site, (0..limits::MAX_PIPELINES * 4 / 5).map(create)).await;
    let warning = "pipelines are close to their limit";
    until("a warning", || site.log(1).contains(warning).then_some(()));
    let status = Caller::new(&site).status(&site.endpoint(1)).await;
    assert!(status.expect("a status").advice().contains(warning));
    let (_, figures) = get(port, "GET /metrics").expect("metrics");
    let series = "conveyor_raft_state_limit_used_ratio{node=\"1\",section=\"pipelines\"}";
    assert_eq!(value(&figures, series), Some(0.8));
}
