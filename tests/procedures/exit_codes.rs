//! The program's exit code says whether a change may have been made.

use conveyor_raft::proto::propose_outcome::Outcome;
use conveyor_raft::proto::{self, Certainty};
use tonic::{Code, Status};

use crate::scripted::{Call, Scripted, error_page, not_leader, with_detail};

const APPLY: &str = "pipelines apply -f orders.yaml";
const PROPOSE: &str = r#"propose {"DeletePipeline":{"pipeline_id":"a"}} {"DeletePipeline":{"pipeline_id":"b"}}"#;
const RESET: &str = "offsets reset --source orders --to-offset 5";

/// Runs the program with these nodes, whose calls `play` answers.
async fn assert_exit(code: i32, words: &str, nodes: usize, mut play: impl AsyncFnMut(Call)) {
    let mut nodes = Scripted::start(nodes);
    let manifest = include_str!("../released/promised/orders.yaml");
    std::fs::write(nodes.dir.path().join("orders.yaml"), manifest).expect("written");
    let mut program = tokio::process::Command::new(crate::common::processes::BINARY);
    program.current_dir(nodes.dir.path()).args(words.split(' '));
    program.args(["-e", &nodes.endpoints.join(",")]);
    if !words.contains("--timeout") {
        program.args(["--timeout", "30"]);
    }
    let script = async {
        loop {
            play(nodes.any_call().await).await;
        }
    };
    let output = tokio::select! {
        output = program.kill_on_drop(true).output() => output.expect("it runs"),
        never = script => never,
    };
    assert_eq!(output.status.code(), Some(code), "{words}: {output:?}");
}

/// Answers with the least that lets a command go on to its change.
fn serve(mut call: Call) {
    match call.method() {
        "Status" => call.send(&proto::StatusResponse { upgrade: Some(Default::default()), ..Default::default() }),
        "GetSourceOffsets" => {
            let offset =
                |partition| proto::OffsetRecord { source_id: "orders".to_owned(), partition, ..Default::default() };
            call.send(&proto::GetSourceOffsetsResponse { offsets: vec![offset(0), offset(1)], ..Default::default() });
        }
        _ => call.send(&()),
    }
}

/// What tonic makes of a proxy's empty page.
fn empty_page(code: Code) -> Status {
    Status::new(code, "grpc-status header missing, mapped from HTTP status code")
}

#[tokio::test]
async fn a_change_exits_as_refused_only_if_a_node_has_refused_it() {
    for (words, method) in [
        (APPLY, "CreatePipeline"),
        (RESET, "ProposeBatch"),
        (PROPOSE, "ProposeBatch"),
        ("members remove 2", "ChangeMembers"),
        ("transfer-leadership", "TransferLeadership"),
        ("leave", "TransferLeadership"),
        ("snapshot", "TriggerSnapshot"),
        ("upgrade finalize", "Finalize"),
        ("backup create unconfirmed-a", "CreateSnapshot"),
        ("backup upload orders.yaml --id a", "UploadSnapshot"),
        ("backup delete a", "DeleteSnapshot"),
        ("backup restore-node a --cluster 07", "RestoreSnapshot"),
    ] {
        for (status, code) in [(empty_page(Code::PermissionDenied), 5), (Status::permission_denied("no"), 4)] {
            let play = async |call: Call| match call.method() == method {
                true => call.fail(status.clone()),
                false => serve(call),
            };
            assert_exit(code, words, 1, play).await;
        }
    }
}

#[tokio::test]
async fn the_exit_code_follows_the_certainty_not_the_grpc_code() {
    let timed_out = proto::HandOverRefused { certainty: Certainty::Unknown as i32, ..Default::default() };
    let applied = proto::SessionRefused { certainty: Certainty::Applied as i32, ..Default::default() };
    for (words, status) in [
        (APPLY, error_page()),
        (APPLY, with_detail(Code::DeadlineExceeded, &applied)),
        ("transfer-leadership", with_detail(Code::Aborted, &timed_out)),
        ("backup delete a", empty_page(Code::Unimplemented)),
    ] {
        let mut status = Some(status);
        let play = async |call: Call| match call.method() {
            "ListPipelines" | "Membership" => serve(call),
            _ => call.fail(status.take().expect("no call follows")),
        };
        assert_exit(5, words, 2, play).await;
    }
}

#[tokio::test]
async fn a_command_that_has_sent_no_change_never_exits_as_unknown() {
    for words in ["status", "status --all", "groups list", APPLY, PROPOSE] {
        let play = async |call: Call| call.fail(empty_page(Code::PermissionDenied));
        assert_exit(4, words, 1, play).await;
    }
    assert_exit(3, "status", 1, async |call: Call| call.fail(error_page())).await;
}

#[tokio::test]
async fn a_later_refusal_does_not_hide_a_lost_answer() {
    for (words, method) in [
        ("snapshot", "TriggerSnapshot"),
        ("upgrade finalize", "Finalize"),
        ("backup upload orders.yaml --id a", "UploadSnapshot"),
    ] {
        let mut ends = vec![Status::permission_denied("no"), Status::unavailable("cut")];
        let play = async |mut call: Call| {
            if call.method() != method {
                return serve(call);
            }
            call.read::<()>().await;
            call.fail(ends.pop().expect("two attempts"));
        };
        assert_exit(5, words, 2, play).await;
        assert!(ends.is_empty(), "{words}");
    }
}

#[tokio::test]
async fn a_rejection_does_not_hide_a_lost_answer_in_its_batch() {
    let mut outcomes = Some([Outcome::Rejected(Default::default()), Outcome::Unknown(Default::default())]);
    let play = async |mut call: Call| {
        if call.method() != "ProposeBatch" {
            return serve(call);
        }
        let Some(outcomes) = outcomes.take() else {
            return call.fail(Status::permission_denied("no"));
        };
        let outcomes = outcomes.map(Some).map(|outcome| proto::ProposeOutcome { outcome }).into();
        call.send(&proto::ProposeBatchResponse { outcomes });
    };
    assert_exit(5, RESET, 1, play).await;
}

/// The connection of the read pings every second, for which a proxy may cut a slow write.
#[tokio::test]
async fn pipelines_apply_writes_on_a_new_connection_to_the_endpoint_that_has_answered_its_read() {
    for refuses_probe in [false, true] {
        let mut calls = Vec::new();
        let play = async |mut call: Call| {
            if call.node == 0 && calls.is_empty() {
                return call.cut();
            }
            calls.push((call.node, call.connections, call.method().to_owned()));
            match call.method() {
                "ListPipelines" if refuses_probe && call.connections == 2 => call.fail(Status::permission_denied("no")),
                "CreatePipeline" => {
                    call.send(&proto::conveyor_etl::router::CreatePipelineResponse {
                        success: true,
                        ..Default::default()
                    });
                }
                _ => serve(call),
            }
        };
        assert_exit(0, APPLY, 2, play).await;
        let expected = [(1, "ListPipelines"), (2, "ListPipelines"), (2, "CreatePipeline")];
        let expected = expected.map(|(connections, method)| (1, connections, method.to_owned()));
        assert_eq!(calls, expected);
    }
}

#[tokio::test]
async fn pipelines_apply_needs_only_the_routers_services_at_each_endpoint() {
    let play = async |mut call: Call| match call.method() {
        "ListPipelines" => serve(call),
        "CreatePipeline" if call.node == 0 => call.fail(not_leader()),
        "CreatePipeline" => {
            call.send(&proto::conveyor_etl::router::CreatePipelineResponse { success: true, ..Default::default() });
        }
        _ => call.fail(empty_page(Code::Unavailable)),
    };
    assert_exit(0, APPLY, 2, play).await;
}

#[tokio::test]
async fn pipelines_apply_gets_past_two_dead_nodes_behind_a_balancer() {
    let mut dead = 2;
    let play = async |mut call: Call| match call.method() {
        "ListPipelines" if call.connections > 1 && dead > 0 => {
            dead -= 1;
            call.cut();
        }
        "CreatePipeline" => {
            call.send(&proto::conveyor_etl::router::CreatePipelineResponse { success: true, ..Default::default() });
        }
        _ => serve(call),
    };
    assert_exit(0, APPLY, 1, play).await;
    assert_eq!(dead, 0);
}

#[tokio::test]
async fn pipelines_apply_gets_past_two_hanging_nodes_behind_a_balancer() {
    let mut hanging = Vec::new();
    let play = async |mut call: Call| match call.method() {
        "ListPipelines" if call.connections > 1 && hanging.len() < 2 => hanging.push(call),
        "CreatePipeline" => {
            call.send(&proto::conveyor_etl::router::CreatePipelineResponse { success: true, ..Default::default() });
        }
        _ => serve(call),
    };
    assert_exit(0, &format!("{APPLY} --timeout 3"), 1, play).await;
    assert_eq!(hanging.len(), 2);
}

#[tokio::test]
async fn pipelines_apply_goes_on_only_after_a_refusal_and_only_to_a_node_that_answers() {
    let mut writes = Vec::new();
    let play = async |call: Call| {
        let is_write = call.method() == "CreatePipeline";
        writes.extend(is_write.then_some(call.node));
        match (call.node, is_write) {
            (0, true) => call.fail(not_leader()),
            (1, _) | (_, true) => call.cut(),
            // Only node 0 answers the first read.
            (2.., _) if writes.is_empty() => call.cut(),
            _ => serve(call),
        }
    };
    assert_exit(5, APPLY, 4, play).await;
    assert_eq!(writes, [0, 2]);
}

#[tokio::test]
async fn a_run_that_loses_the_leader_halfway_does_not_ask_to_be_repeated() {
    for words in [PROPOSE, RESET] {
        let mut applied = Some(Outcome::Response(Default::default()));
        let play = async |mut call: Call| {
            if call.method() != "ProposeBatch" {
                return serve(call);
            }
            let commands = call.read::<proto::ProposeBatchRequest>().await.commands;
            let refused = || Some(Outcome::NotLeader(Default::default()));
            let outcomes =
                commands.iter().map(|_| proto::ProposeOutcome { outcome: applied.take().or_else(refused) }).collect();
            call.send(&proto::ProposeBatchResponse { outcomes });
        };
        assert_exit(5, &format!("{words} --timeout 6"), 1, play).await;
    }
}
