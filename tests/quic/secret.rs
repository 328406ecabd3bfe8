//! Certificates derived from a secret.

use std::assert_matches;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use base64::prelude::{BASE64_STANDARD, Engine};
use conveyor_raft::network::RaftNetwork;
use conveyor_raft::quic::TransportOptions;
use conveyor_raft::quic::certs::{CertsError, ClusterCa, show};
use conveyor_raft::quic::{ClientRole, CredentialFiles, Credentials, Secret, SecretError};
use conveyor_raft::types::Incarnation;

use crate::common::wait::retry;
use crate::support::logs::logs;
use crate::support::{Node, WAIT, loopback};

fn generated() -> String {
    Secret::generate().expect("random").expose()
}

fn ca(secret: &str, cluster: &str) -> ClusterCa {
    ClusterCa::from_secret(&secret.parse().expect("a secret"), cluster).expect("CAs")
}

/// Nodes of different releases must agree. The values are from Python's `hmac` and OpenSSL.
#[test]
fn the_derivation_is_fixed() {
    let ca = ca(&format!("crsecret1_{}CtVQoZ", "A".repeat(42)), "shop");
    assert_eq!(ca.cluster().to_string(), "386a1ff0c3c6ea642f186c370e65b1c7");
    for (pair, name, public_key) in [
        (ca.peer_ca(), "CN=shop peer CA e8a9ab4b", "+Y9ASftnmr1P+Vdh9vEkLkOHoa3ubBQoQF+c6Yzz0mw="),
        (ca.client_ca(), "CN=shop client CA d701b288", "sbgw2ssK1hqMmzIuGiXwDDGSPa24xVay0bHiZQCnXnw="),
    ] {
        let (_, pem) = x509_parser::pem::parse_x509_pem(pair.cert.as_bytes()).expect("PEM");
        let certificate = pem.parse_x509().expect("a certificate");
        assert_eq!(certificate.subject().to_string(), name);
        let key = &certificate.public_key().subject_public_key;
        assert_eq!(BASE64_STANDARD.encode(key), public_key);
    }
}

#[test]
fn the_first_secret_issues_and_all_are_trusted() {
    let accepts = |judge: &ClusterCa, issuer: &ClusterCa| {
        let peer = issuer.issue_node(1, &[]).expect("issued").peer;
        let texts: [&str; 4] = [&judge.peer_ca().cert, &peer.cert, &peer.key, judge.peer_crl()];
        let [ca, cert, key, crl] = texts.map(str::as_bytes);
        Credentials::from_pem(ca, cert, key, crl).is_ok()
    };
    let (old, new) = (generated(), generated());
    let steps = [&old, &format!("{old}, {new}"), &format!("{new}\r\n{old}\r\n"), &new];
    let steps = steps.map(|secret| ca(secret, "shop"));
    let accepted = steps.each_ref().map(|judge| steps.each_ref().map(|issuer| accepts(judge, issuer)));
    assert_eq!(accepted, [[true, true, false, false], [true; 4], [true; 4], [false, false, true, true]]);
    assert_eq!(steps[0].cluster(), steps[3].cluster());
    let other = ca(&old, "other");
    assert!(!accepts(&steps[0], &other));
    assert_ne!(steps[0].cluster(), other.cluster());
    let key = || other.issue_node(1, &[]).expect("issued").peer.key;
    assert_ne!(key(), key());
}

#[test]
fn only_generated_secrets_are_accepted_and_none_is_shown() {
    let good = generated();
    for wrong in [
        "correct-horse-battery-staple".to_owned(),
        format!("{}{}", Secret::PREFIX, "password".repeat(6)),
        good[..good.len() - 1].to_owned(),
        format!("{good}AAAA"),
    ] {
        let refused = format!("{good} {wrong}").parse::<Secret>();
        assert_matches!(refused, Err(SecretError::Malformed(2)), "{wrong}");
    }
    assert_matches!(" \n".parse::<Secret>(), Err(SecretError::Empty));
    assert_matches!(Secret::load(&good), Err(SecretError::NotAPath));
    let secret: Secret = good.parse().expect("a secret");
    assert_eq!(format!("{secret:?}"), "Secret { .. }");
    assert!(Credentials::from_secret(&secret, "shop", 1).is_ok());
    assert!(Credentials::from_secret(&secret, "shop", 0).is_err());
    assert!(Credentials::from_secret(&secret, "shop/peer", 1).is_err());
}

#[test]
fn the_file_of_a_secret_is_private_and_never_overwritten() {
    let dir = tempfile::tempdir().expect("directory");
    let (path, secret) = (dir.path().join("secret"), Secret::generate().expect("random"));
    secret.save(&path).expect("saved");
    assert!(Secret::generate().expect("random").save(&path).is_err());
    assert_eq!(Secret::load(&path).expect("read").expose(), secret.expose());
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("mode");
    let refused = Secret::load(&path).expect_err("readable").to_string();
    assert!(refused.contains("chmod 600"), "{refused}");
}

#[test]
fn exports_share_a_directory_and_contain_no_key_of_a_ca() {
    let (dir, secret) = (tempfile::tempdir().expect("directory"), generated());
    let client = |secret: &str, name| ca(secret, "shop").export_client(&dir, ClientRole::Reader, name);
    client(&secret, "first").expect("written");
    ca(&secret, "shop").export_nodes(&dir, &[2], &[]).expect("written");
    Credentials::load(&CredentialFiles::in_dir(&dir, 2)).expect("usable");
    assert_matches!(client(&generated(), "second"), Err(CertsError::Exists(_)));
    let all = show(&dir).expect("listed");
    assert_eq!(all.len(), 5);
    for info in all {
        assert!(info.trusted && info.is_ca == info.key_mode.is_none(), "{info:?}");
    }
}

#[test]
fn nodes_with_different_secrets_are_told_so() {
    let log = logs();
    let [mut dialer, acceptor] = [71, 72].map(|id| {
        let credentials = Credentials::from_secret(&Secret::generate().expect("random"), "shop", id).expect("issued");
        Node::with(TransportOptions::new(loopback(), credentials, Incarnation([id as u8; 16])))
    });
    dialer.transport.set_peers(&[acceptor.peer()]);

    for who in ["who=node 72, dialled".to_owned(), format!("at={} ", dialer.address)] {
        let words = ["peer refused: this node and the peer have different secrets", &who];
        retry(WAIT, || log.with(&words).pop().ok_or(&who));
    }
}
