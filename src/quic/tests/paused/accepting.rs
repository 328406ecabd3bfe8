//! Whom node 1 admits, and for how long it trusts them.

use super::*;

#[tokio::test(start_paused = true)]
async fn an_acceptor_waits_as_long_for_a_hello_as_the_most_patient_dialer() {
    let local = LocalNode::new();
    local.accept();
    let two = local.listen(2);
    let connection = two.dial(at(1), 1, LinkClass::Control).await.expect("connected");
    sleep(HELLO_TIMEOUT_MAX - 5 * MOMENT).await;
    assert_eq!(local.greet(connection, 2).await.code(), None);
}

#[tokio::test(start_paused = true)]
async fn a_busy_acceptor_validates_addresses_and_a_full_one_admits_only_members() {
    let local = LocalNode::new();
    local.accept();
    local.configure(2);
    local.peer.accepted_from(LinkClass::Control, at(2), "");
    let (member, stranger) = (local.listen(2), local.listen(3));

    for (pending, from, admitted, retries) in [
        (RETRY_FROM - 1, &stranger, true, 0),
        (RETRY_FROM, &stranger, true, 1),
        (MAX_HANDSHAKES - 1, &stranger, true, 1),
        (MAX_HANDSHAKES, &stranger, false, 0),
        (MAX_HANDSHAKES, &member, true, 1),
    ] {
        let room = local.shared.handshakes[0].try_acquire_many(pending as u32);
        let _taken = room.expect("every handshake has returned its permit");
        let dialled = from.dial(at(1), 1, LinkClass::Control).await;
        let retried = local.net.take_retries();
        assert_eq!((dialled.is_ok(), retried), (admitted, retries), "{pending}");
        sleep(HELLO_TIMEOUT_MAX + MOMENT).await;
    }

    let refusals = local.shared.refusals.counts();
    assert_eq!(refusals, [("overloaded", 1), ("timeout", 4)]);
}

/// Dials node 1 as node 2 with this META counter, and advertises the address that it dials from.
async fn dial_in(local: &LocalNode, end: &RawEnd, class: LinkClass, meta_seq: u64) -> Result<Call, CloseCode> {
    let connection = end.dial(at(1), 1, class).await.expect("connected");
    let mut streams = connection.open_bi().await.expect("a stream");
    let mut mine = hello(&local.certs, 2, 1, 7);
    mine.class = class;
    mine.facts.meta_seq = meta_seq;
    mine.facts.peer_address = end.local_addr().expect("an address").to_string();
    send_hello(&mut streams.0, &mine).await.expect("sent");

    let answer = read_hello(&mut streams.1).await;
    sleep(MOMENT).await;
    match answer {
        Ok(hello) => Ok(Call { connection, streams, hello }),
        Err(Reason::Theirs(code)) => Err(code),
        Err(other) => panic!("{other}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_a_connected_member_is_refused_and_changes_nothing() {
    for counter_of_copy in [4, 5, 6] {
        let local = LocalNode::new();
        let logged = Logged::at(LevelFilter::WARN);
        local.accept();
        let original = local.listen(2);
        let copy = local.listen(3);
        let first = dial_in(&local, &original, LinkClass::Control, 5).await.expect("let in");

        let refused = dial_in(&local, &copy, LinkClass::Control, counter_of_copy).await;
        assert_eq!(refused.err(), Some(CloseCode::SecondIncarnation));
        // This is also how a member with two addresses looks.
        let of_free_class = dial_in(&local, &copy, LinkClass::Forward, counter_of_copy).await;
        assert_eq!(of_free_class.is_ok(), counter_of_copy >= 5);

        assert_eq!(first.code(), None);
        assert_eq!(*lock(&local.peer.last_address), Some(at(2)));
        assert_eq!(*lock(&local.peer.stated_address), Some(at(2).to_string()));
        dial_in(&local, &original, LinkClass::Control, 5).await.expect("the original connects again");
        let log = logged.take().concat();
        assert!(log.contains("from 127.0.0.1:2, and also dials from 127.0.0.1:3") && !log.contains("delete"), "{log}");
    }
}

/// The copy has connected first, as it can after a restart of node 1.
#[tokio::test(start_paused = true)]
async fn a_member_behind_its_running_copy_is_not_called_an_old_copy() {
    for (classes, code) in [
        (&[LinkClass::Data, LinkClass::Control][..], CloseCode::SecondIncarnation),
        (&[LinkClass::Data], CloseCode::SecondIncarnation),
        (&[], CloseCode::RolledBack),
    ] {
        let local = LocalNode::new();
        local.accept();
        let original = local.listen(2);
        let copy = dial_in(&local, &local.listen(3), LinkClass::Control, 6).await.expect("let in");
        for class in classes {
            assert_eq!(dial_in(&local, &original, *class, 5).await.err(), Some(code));
        }

        close(&copy.connection, CloseCode::Shutdown);
        sleep(MOMENT).await;
        assert_eq!(dial_in(&local, &original, LinkClass::Control, 5).await.err(), Some(code));
        assert_eq!(code.advice().contains("If it has stopped"), code == CloseCode::SecondIncarnation);
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_was_killed_and_has_moved_gets_in_when_its_old_connection_ends() {
    let local = LocalNode::new();
    local.accept();
    let _killed = dial_in(&local, &local.listen(2), LinkClass::Control, 5).await.expect("let in");
    local.net.set(at(2), at(1), Link { cut: true, ..Link::default() });
    local.net.set(at(1), at(2), Link { cut: true, ..Link::default() });
    let old = local.shared.open_links().remove(0);
    let ended = tokio::spawn(async move {
        old.connection.closed().await;
        Instant::now()
    });

    let moved = local.listen(3);
    while let Err(code) = dial_in(&local, &moved, LinkClass::Control, 6).await {
        assert_eq!(code.redial(), Redial::Backoff);
    }

    assert!(ended.is_finished());
    assert!(ended.await.expect("ended").elapsed() < 3 * MOMENT);
    assert_eq!(*lock(&local.peer.last_address), Some(at(3)));
    assert_eq!(local.shared.refusals.counts(), []);
}

async fn connect(end: &RawEnd) -> Connection {
    end.dial(at(1), 1, LinkClass::Data).await.expect("connected")
}

#[tokio::test(start_paused = true)]
async fn a_handshake_that_was_given_up_is_no_refusal_once_its_dialer_has_connected() {
    for connects in [false, true] {
        let local = LocalNode::new();
        local.accept();
        // The dialer's abandoned connection is soon forgotten, and then does not answer.
        let two = local.listen(2).adjusted(|config| {
            config.initial_rtt(Duration::from_millis(1));
        });

        let cut = Link { cut: true, ..Link::default() };
        local.net.set(at(1), at(2), cut);
        let mut attempt = Box::pin(connect(&two));
        assert!(timeout(MOMENT, &mut attempt).await.is_err());
        local.net.set(at(2), at(1), cut);
        drop(attempt);
        sleep(10 * MOMENT).await;

        local.net.set(at(1), at(2), Link::default());
        local.net.set(at(2), at(1), Link::default());
        let mut calls = Vec::new();
        if connects {
            calls.push(local.greet(connect(&two).await, 2).await);
        }
        sleep(HELLO_TIMEOUT_MAX).await;

        let expected = Vec::from_iter((!connects).then_some(("timeout", 1)));
        assert_eq!(local.shared.refusals.counts(), expected);
        assert!(calls.iter().all(|call| call.code().is_none()));
    }
}

fn of_another_ca() -> Credentials {
    let certs = generate("test", &[1], &[]).expect("certificates");
    certs.credentials(1).expect("credentials")
}

#[tokio::test(start_paused = true)]
async fn beyond_the_connection_limit_only_a_member_is_admitted_until_it_is_refused() {
    let local = LocalNode::new();
    local.accept();
    local.configure(2);
    local.peer.accepted_from(LinkClass::Control, at(2), "");
    let (member, stranger) = (local.listen(2), local.listen(3));

    // Attempts that get no answer fill all places but one.
    let credentials = local.certs.credentials(1).expect("credentials");
    let config = client_config(credentials.client(), Default::default());
    let attempt = |_| local.endpoint.connect_with(config.clone(), at(9), "nowhere");
    let places = 2 * (2 * CONNECTIONS_PER_PEER + CONNECTIONS_OVER);
    let attempts: Result<Vec<_>, _> = (1..places).map(attempt).collect();
    let (_attempts, mut open) = (attempts.expect("begun"), Vec::new());

    for (from, admitted, retries) in [(&stranger, true, 0), (&stranger, false, 0), (&member, true, 1)] {
        let dialled = from.dial(at(1), 1, LinkClass::Control).await;
        let retried = local.net.take_retries();
        assert_eq!((dialled.is_ok(), retried), (admitted, retries));
        open.push(dialled);
    }

    let server = server_config(&local.in_a_century(), Default::default());
    local.endpoint.set_server_config(Some(server));
    connect(&member).await.closed().await;
    sleep(MOMENT).await;
    assert!(member.dial(at(1), 1, LinkClass::Control).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_connection_whose_hello_spans_a_reload_is_verified_by_the_new_credentials() {
    for trusted in [true, false] {
        let local = LocalNode::new();
        let two = local.listen(2);
        local.accept();
        local.dial(LinkClass::Control, 2);
        let (mut dialled, accepted) = (Call::next(&two).await, connect(&two).await);

        local.trust(if trusted { local.certs.credentials(1).expect("credentials") } else { of_another_ca() });
        local.answer(&mut dialled, |_| ()).await;
        let mut streams = accepted.open_bi().await.expect("a stream");
        let mut hello = hello(&local.certs, 2, 1, 7);
        hello.facts.meta_seq = 5;
        send_hello(&mut streams.0, &hello).await.expect("sent");
        sleep(MOMENT).await;

        let accepted = Call { connection: accepted, streams, hello };
        let code = (!trusted).then_some(CloseCode::Rotating);
        assert_eq!([dialled.code(), accepted.code()], [code; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_expired_certificate_is_cut_at_once_and_one_of_a_retired_ca_is_not() {
    let local = LocalNode::new();
    let two = local.listen(2);
    local.accept();
    let call = local.greet(connect(&two).await, 2).await;
    for (credentials, code) in [(of_another_ca(), None), (local.in_a_century(), Some(CloseCode::Rotating))] {
        local.trust(credentials);
        local.shared.cut_expired(UnixTime::now());
        sleep(MOMENT).await;
        assert_eq!(call.code(), code);
    }
}

#[tokio::test(start_paused = true)]
async fn a_backdated_certificate_is_cut_when_it_or_its_intermediate_expires() {
    let (root, end) = (TestCa::new("root"), 1 << 32);
    let stale = TestCa::valid(Some(&root), "issuer", 0, 10).pem;
    for (leaf_end, issuer_end, unused) in [(end, 2 * end, ""), (2 * end, end, ""), (end, 2 * end, &*stale)] {
        let local = LocalNode::new();
        let issuer = TestCa::valid(Some(&root), "issuer", 1030, issuer_end);
        let mut leaf = issuer.leaf(&["raft.test"]).valid(1000, leaf_end).issue().without_intermediates();
        leaf.cert = [&leaf.cert, unused, &issuer.pem].join("\n");

        let mut theirs = options(&local.certs, 2);
        theirs.credentials = theirs.credentials.presenting(&leaf.certificate());
        let own = local.certs.credentials(1).expect("credentials");
        let both = own.with_company_trust(root.bundle(), "raft.test".parse().expect("a name"));
        *lock(&local.shared.endpoint) = Some(local.endpoint.clone());
        local.shared.reload(both.expect("apart")).expect("reloaded");
        local.accept();
        let two = RawEnd::over(theirs, local.net.socket(at(2))).expect("an endpoint");
        let call = local.greet(connect(&two).await, 2).await;

        for (now, expected) in [(end, None), (end + 1, Some(CloseCode::Rotating))] {
            let now = Duration::from_secs(now);
            WRONG_CLOCK.set(Some(now));
            let next = local.shared.cut_expired(UnixTime::since_unix_epoch(now));
            let _ = timeout(MOMENT, local.shared.close_untrusted()).await;
            WRONG_CLOCK.set(None);
            assert_eq!(call.code(), expected);
            assert_eq!(next == Some(Duration::from_secs(1)), expected.is_none());
        }
    }
}

#[cfg(feature = "server")]
#[tokio::test(start_paused = true)]
async fn a_refused_list_cuts_the_peers_of_an_intermediate_unless_that_has_also_signed_this_node() {
    use rustls::pki_types::{CertificateRevocationListDer, pem::PemObject};

    use crate::pki::certs::revocations::Revocations;

    let root = TestCa::new("root");
    let [revoked, other] = ["revoked", "other"].map(|name| TestCa::below(Some(&root), name));
    let list = CertificateRevocationListDer::from_pem_slice(root.list(&[revoked.serial]).as_bytes()).expect("a list");
    for (own_issuer, code) in [(&other, Some(CloseCode::Revoked)), (&revoked, None)] {
        let local = LocalNode::new();
        let credentials = |node, issuer: &TestCa| {
            let certificate = issuer.issue(&["raft.test"]).certificate();
            let name = "raft.test".parse().expect("a name");
            Credentials::from_company(local.shared.cluster, node, certificate, root.bundle(), name).expect("usable")
        };
        *lock(&local.shared.endpoint) = Some(local.endpoint.clone());
        local.shared.reload(credentials(1, own_issuer)).expect("reloaded");
        local.accept();
        let mut theirs = options(&local.certs, 2);
        theirs.credentials = credentials(2, &revoked);
        let two = RawEnd::over(theirs, local.net.socket(at(2))).expect("an endpoint");
        let call = local.greet(connect(&two).await, 2).await;

        local.shared.revoke(&Revocations::new(&[], std::slice::from_ref(&list)));
        sleep(MOMENT).await;
        assert_eq!(call.code(), code);
    }
}

#[tokio::test(start_paused = true)]
async fn a_closed_but_registered_connection_does_not_keep_out_another_incarnation() {
    let local = LocalNode::new();
    let two = local.listen(2);
    local.accept();
    let _old = local.greet(connect(&two).await, 2).await;
    let link = local.shared.open_links().remove(0);
    link.close(CloseCode::Shutdown);
    sleep(MOMENT).await;
    lock(&local.shared.accepted).insert((2, link.class), link);
    assert_eq!(local.greet(connect(&two).await, 3).await.code(), None);
}

#[tokio::test(start_paused = true)]
async fn connections_are_listed_in_order_and_a_dialer_says_why_it_closes_one() {
    let local = LocalNode::new();
    let two = local.listen(2);
    local.accept();
    let _accepted = local.greet(connect(&two).await, 2).await;

    let mut calls = Vec::new();
    for class in [LinkClass::Data, LinkClass::Control] {
        local.dial(class, 2);
        let mut call = Call::next(&two).await;
        local.answer(&mut call, |_| ()).await;
        calls.push(call);
    }

    let links = local.shared.peer_transport(2).links;
    let listed: Vec<_> = links.iter().map(|link| (link.class, link.dialled)).collect();
    let (control, data) = (LinkClass::Control, LinkClass::Data);
    assert_eq!(listed, [(control, true), (data, true), (data, false)]);

    calls[1].streams.0.write_all(&[0xff; 64]).await.expect("sent");
    // Node 2 ends no stream, so that node 1 cannot open a third one.
    for _ in 0..2 {
        local.peer.send_queue(Class::Data, false).reopen();
        sleep(MOMENT).await;
    }
    sleep(HELLO_TIMEOUT).await;
    assert_eq!(calls[0].code(), Some(CloseCode::Stalled));
    assert!(calls[1].code().is_some_and(|code| code != CloseCode::Shutdown));
}

#[tokio::test(start_paused = true)]
async fn an_acceptor_keeps_a_connection_whose_dialer_is_too_quiet() {
    let local = LocalNode::new();
    local.accept();
    let end = local.listen(2).adjusted(|config| {
        config.keep_alive_interval(None);
    });
    let call = local.greet(connect(&end).await, 2).await;
    sleep(MINUTE).await;
    assert_eq!(call.connection.close_reason(), None);
}
