//! Look-alike ids and endpoints that are none.

use conveyor_raft::RouterCommand;
use conveyor_raft::proto::propose_outcome::Outcome;
use conveyor_raft::proto::{ProposeBatchRequest, ProposeItem, ProposeStreamRequest};
use conveyor_raft::quic::ClientRole;
use tonic::Code;

use crate::support::{One, propose, sidecar};

#[test]
fn characters_that_cannot_be_seen_are_named() {
    for (id, words) in [
        (" a", "begin with a space"),
        ("a ", "end with a space"),
        ("a\t", "character 2 is a tab (U+0009)"),
        ("é\u{a0}b", "character 2 is a no-break space (U+00A0)"),
        ("a\u{200b}", "zero-width space (U+200B)"),
        ("\u{feff}a", "byte-order mark (U+FEFF)"),
        ("a\u{3000}", "U+3000"),
        ("a\u{202e}", "U+202E"),
        ("a\u{e0041}", "U+E0041"),
    ] {
        let error = sidecar(id).validate_names().expect_err(id);
        assert!(error.field == "sidecar_id" && error.why.contains(words), "{error}");
    }
    for id in ["shop/mask-0", "my orders", "größe", "注文", "طلبات"] {
        sidecar(id).validate_names().expect(id);
    }
}

#[test]
fn endpoints_are_addresses() {
    let checked = |endpoint| RouterCommand::register_service("a", "sink", endpoint).validate_names();
    for good in ["", "a.svc:1", "[fd00::7]:80", "fd00::7:50053", "a:80/mask", "https://a", "unix:/run/a"] {
        checked(good).expect(good);
    }
    for bad in ["nonsense", "a:", ":80", "a:http", "a:65536", "a b:1", "a:1 ", "http://", "unix:"] {
        assert_eq!(checked(bad).expect_err(bad).field, "endpoint");
    }
}

#[tokio::test]
async fn every_way_to_propose_refuses_them_and_old_records_can_be_removed() {
    let one = One::start().await;
    let mut router = one.router(ClientRole::Writer).await;
    let frequent = RouterCommand::CommitSourceOffset { source_id: "a ".into(), partition: 0, offset: 1, rewind: false };
    let odd = [sidecar("a "), frequent];
    for (command, exists) in odd.into_iter().flat_map(|command| [(command.clone(), false), (command, true)]) {
        if exists {
            one.node.propose(command.clone()).await.expect("applied");
        }
        let single = propose(&mut router, command.clone()).await;
        let refusal = single.err().map(|status| status.code());
        assert_eq!(refusal, (!exists).then_some(Code::InvalidArgument));
        let batch = router.propose_batch(ProposeBatchRequest {
            commands: vec![command.clone().into()],
            ..ProposeBatchRequest::default()
        });
        let batch = batch.await.expect("answered").into_inner().outcomes.remove(0);
        let items = vec![ProposeItem { command: Some(command.into()), ..ProposeItem::default() }];
        let stream = router.propose_stream(tokio_stream::iter([ProposeStreamRequest { items }]));
        let answer = stream.await.expect("open").into_inner().message().await;
        let streamed = answer.expect("answered").expect("one").outcomes.remove(0);
        for it in [batch, streamed.outcome.expect("an outcome")] {
            let invalid = matches!(it.outcome, Some(Outcome::Invalid(_)));
            assert_eq!(invalid, !exists, "{it:?}");
        }
    }
    assert!(one.node.state().await.sidecars.contains_key("a "));
    let removed = propose(&mut router, RouterCommand::deregister_sidecar("a "));
    removed.await.expect("applied");
    assert!(one.node.state().await.sidecars.is_empty());
    one.stop().await;
}
