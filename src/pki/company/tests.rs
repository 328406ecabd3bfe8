//! Names, chains and files. `quic::tests::company` has the same rules between transports.

use std::assert_matches;

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rustls_pki_types::UnixTime;

use super::test_ca::{Leaf, TestCa};
use super::verifier::{Chain, Usage, explain};
use super::*;
use crate::pki::certs::credentials::Credentials;
use crate::pki::certs::{ClusterCa, Secret, generate};
use crate::types::NodeId;

/// Whether a certificate with these names is that of `node`, or of any node.
fn matches(pattern: &str, names: &[&str], node: Option<NodeId>) -> bool {
    let certificate = TestCa::new("company").issue(names).certificate();
    let pattern: PeerName = pattern.parse().expect("a name");
    pattern.check(&certificate.chain()[0], node).is_ok()
}

#[test]
fn placeholders_stand_for_the_id_or_the_ordinal() {
    for (pattern, name, node) in [
        ("shop-{ordinal}.shop.prod.svc", "shop-0.shop.prod.svc", 1),
        ("raft-{id}.example.org", "raft-12.example.org", 12),
        (" Raft-{id}.Example.org.\n", "rAFT-2.example.ORG", 2),
        ("spiffe://example.org/Shop/{id}", "spiffe://example.org/Shop/3", 3),
    ] {
        let names = ["a.example.org", name, "spiffe://example.org/other", "10.0.0.1"];
        assert!(matches(pattern, &names, Some(node)), "{pattern}");
        assert!(matches(pattern, &names, None), "{pattern}");
        assert!(!matches(pattern, &names, Some(node + 1)), "{pattern}");
        assert!(!matches(pattern, &names, Some(node - 1)), "{pattern}");
    }
    let shared = "spiffe://example.org/ns/prod/sa/shop";
    let as_node = |node| matches(shared, &[shared], Some(node));
    assert_eq!([0, 1, 7].map(as_node), [false, true, true]);
}

#[test]
fn similar_names_do_not_match() {
    let dns = [
        "raft-01.example.org",
        "raft-0.example.org",
        "raft-.example.org",
        "raft-1.example.org.evil.test",
        "a.raft-1.example.org",
        "raft-18446744073709551617.example.org",
        "https://raft-1.example.org",
    ];
    let uris = [
        "spiffe://example.org/Shop",
        "spiffe://example.org/shop/",
        "spiffe://example.org/shop-2",
        "spiffe://example.org/sho",
    ];
    let ordinals = ["s://a/+0", "s://a/00", "s://a/18446744073709551615"];

    for (pattern, names) in
        [("raft-{id}.example.org", &dns[..]), ("spiffe://example.org/shop", &uris), ("s://a/{ordinal}", &ordinals)]
    {
        for name in names {
            assert!(!matches(pattern, &[name], Some(1)), "{name}");
            assert!(!matches(pattern, &[name], None), "{name}");
        }
    }
    assert!(!matches("raft.example.org", &[], None));
}

#[test]
fn a_wildcard_counts_only_if_it_is_the_stated_name() {
    for node in [None, Some(1)] {
        assert!(!matches("raft-{id}.example.org", &["*.example.org"], node));
        assert!(!matches("raft.example.org", &["*.example.org"], node));
        assert!(!matches("*.example.org", &["raft.example.org"], node));
        assert!(matches("*.example.org", &["*.Example.org"], node));
    }
}

#[test]
fn malformed_names_are_refused_with_their_cause() {
    for (name, cause) in [
        ("", "a DNS name"),
        ("raft-{id}.example.org:50052", "without a port"),
        ("10.0.0.{id}", "a DNS name"),
        ("raft-*.example.org", "a DNS name"),
        ("spiffe://example.org/a b", "a DNS name"),
        ("raft-{node}.example.org", "placeholder"),
        ("{id}-{id}.example.org", "placeholder"),
        ("{id}-{ordinal}.example.org", "placeholder"),
        ("conveyor-raft://0011/peer/{id}", "own CAs"),
    ] {
        let error = name.parse::<PeerName>().expect_err(name).to_string();
        assert!(error.contains(cause), "{error}");
    }
    assert!("raft-{id}.example.org".parse::<StatedName>().is_err());
}

fn verdict(cas: &CaBundle, leaf: &Leaf) -> String {
    let certificate = leaf.certificate();
    let chain = Chain::of(certificate.chain()).expect("a leaf");
    let verdicts = [Usage::Client, Usage::Server]
        .map(|usage| cas.verify(chain, usage, UnixTime::now()).map_or_else(explain, |()| "ok".to_owned()));
    assert_eq!(verdicts[0], verdicts[1]);
    verdicts[0].clone()
}

#[test]
fn lists_are_optional_but_an_unknown_status_is_never_allowed() {
    let root = TestCa::new("root");
    let issuer = TestCa::below(Some(&root), "issuer");
    let leaf = issuer.issue(&["a.test"]);
    assert_eq!(verdict(&root.bundle(), &leaf), "ok");

    for (lists, expected) in [
        (root.list(&[]) + &issuer.list(&[]), "ok"),
        (root.list(&[]) + &issuer.list(&[leaf.serial]), "Revoked"),
        (root.list(&[issuer.serial]) + &issuer.list(&[]), "Revoked"),
        (root.list(&[]), "has no revocation list"),
        (root.list(&[]) + &TestCa::new("issuer").list(&[]), "signed by another key"),
    ] {
        let verdict = verdict(&root.bundle_with(&lists), &leaf);
        assert!(verdict.contains(expected), "{verdict}");
    }

    for (lists, expected) in [
        (issuer.list(&[]), "\"CN=root\" has no revocation list"),
        (root.list(&[]) + &root.list(&[issuer.serial]), "one complete list"),
        (String::new(), "no revocation list in PEM form"),
    ] {
        let error = CaBundle::from_pem(root.pem.as_bytes(), Some(lists.as_bytes())).expect_err(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_revoked_ca_is_not_trusted_although_it_is_in_the_bundle() {
    let root = TestCa::new("root");
    let middle = TestCa::below(Some(&root), "middle");
    let issuer = TestCa::below(Some(&middle), "issuer");
    let all = [&issuer.pem[..], &middle.pem, &root.pem].concat();
    for (revoked, is_trusted) in [(&[][..], true), (&[middle.serial], false)] {
        let lists = root.list(revoked) + &middle.list(&[]) + &issuer.list(&[]);
        let cas = CaBundle::from_pem(all.as_bytes(), Some(lists.as_bytes())).expect("a bundle");
        for ca in [&middle, &issuer] {
            assert_eq!(verdict(&cas, &ca.issue(&["a.test"])) == "ok", is_trusted);
        }
    }
}

#[test]
fn cas_with_lists_need_different_subjects() {
    let [old, new] = ["root"; 2].map(TestCa::new);
    let (both, list) = (old.pem + &new.pem, new.list(&[]));
    CaBundle::from_pem(both.as_bytes(), None).expect("no list");
    let error = CaBundle::from_pem(both.as_bytes(), Some(list.as_bytes())).expect_err("a list");
    assert!(error.to_string().contains("the same subject"), "{error}");
}

#[test]
fn no_ca_of_one_trust_can_issue_one_of_the_other() {
    let root = TestCa::new("root");
    let issuer = TestCa::below(Some(&root), "issuer");
    for (own, company) in [(&root, &issuer), (&issuer, &root)] {
        let apart = company.bundle().apart_from(own.bundle().cas());
        assert_matches!(apart, Err(CompanyError::SharedCa));
    }
}

#[test]
fn files_from_an_editor_give_the_same_trust() {
    let cas = ["one", "two"].map(TestCa::new);
    let edited = |ca: &TestCa| format!("\u{feff}{}\r\n# a note\r\n", ca.pem.replace('\n', "\r\n"));
    let bundle = CaBundle::from_pem(cas.each_ref().map(edited).concat().as_bytes(), None).expect("a bundle");
    for ca in &cas {
        assert_eq!(verdict(&bundle, &ca.issue(&["a.test"])), "ok");
    }
}

#[test]
fn a_node_names_the_cause_for_which_peers_would_refuse_its_certificate() {
    let (ca, name) = (TestCa::new("company"), ["raft-2.test"]);
    for (leaf, cause) in [
        (
            ca.issue(&["raft-3.test", "spiffe://test/a"]),
            "refused: expected the name raft-2.test, found raft-3.test, spiffe://test/a",
        ),
        (ca.issue(&[]), "a common name does not count"),
        (ca.leaf(&name).only_for(ServerAuth).issue(), "client authentication"),
        (ca.leaf(&name).only_for(ClientAuth).issue(), "server authentication"),
        (ca.leaf(&name).expired().issue(), "expired"),
        (TestCa::new("other").issue(&name), "UnknownIssuer"),
        (
            TestCa::below(Some(&ca), "issuer").issue(&name).without_intermediates(),
            "\"CN=issuer\": put all intermediates",
        ),
        (TestCa::new("company").issue(&name), "trust both the old and the new CA"),
    ] {
        let (cluster, name) = (Default::default(), "raft-{id}.test".parse().expect("a name"));
        let made = Credentials::from_company(cluster, 2, leaf.certificate(), ca.bundle(), name);
        let error = made.expect_err(cause).to_string();
        assert!(error.contains(cause), "{error}");
    }

    let (one, other) = (ca.issue(&name), ca.issue(&name));
    let mixed = CompanyCertificate::from_pem(one.cert.as_bytes(), other.key.as_bytes());
    assert!(mixed.expect_err("mixed").to_string().contains("does not belong"));
}

#[test]
fn no_ca_can_be_in_both_trusts() {
    let certs = generate("test", &[1], &[]).expect("certificates");
    let own = certs.credentials(1).expect("credentials");
    let both = TestCa::new("company").pem + &certs.ca.peer_ca().cert;
    let both = CaBundle::from_pem(both.as_bytes(), None).expect("a bundle");
    let made = own.with_company_trust(both, "a.test".parse().expect("a name"));
    assert_matches!(made, Err(CompanyError::SharedCa));
}

#[test]
fn a_name_gives_the_same_cluster_id_as_with_a_secret() {
    let ca = ClusterCa::from_secret(&Secret::generate().expect("random"), "shop");
    let id = cluster_id("shop").expect("a name");
    assert_eq!(ca.expect("derived").cluster(), id);
    assert_eq!(id.to_string(), "386a1ff0c3c6ea642f186c370e65b1c7");
}

#[test]
fn texts_that_are_joined_without_a_line_break_all_count() {
    let [old, new] = ["old", "new"].map(TestCa::new);
    let issuer = TestCa::below(Some(&new), "issuer");
    for gap in ["", " ", "\u{feff}"] {
        let join = |text: String| text.replace("\n-----BEGIN", &format!("{gap}-----BEGIN"));
        let [mut leaf, revoked] = [(); 2].map(|()| issuer.issue(&["a.test"]));
        leaf.cert = join(leaf.cert + &leaf.key);
        leaf.key.clone_from(&leaf.cert);
        let cas = join(old.pem.clone() + &new.pem);
        let lists = join(old.list(&[]) + &new.list(&[]) + &issuer.list(&[revoked.serial]));
        let cas = CaBundle::from_pem(cas.as_bytes(), Some(lists.as_bytes())).expect("a bundle");

        assert_eq!((&*verdict(&cas, &leaf), cas.skipped()), ("ok", None));
        assert!(verdict(&cas, &revoked).contains("Revoked"));
    }

    for comment in ["#", "\n# ", "\n ", "\n-----"] {
        let cas = [old.pem.trim(), comment, &new.pem].concat();
        let cas = CaBundle::from_pem(cas.as_bytes(), None).expect("a bundle");
        assert_eq!(cas.cas().len(), 1, "{comment:?}");
    }
}

#[test]
fn joined_texts_that_make_a_bundle_invalid_are_left_out_with_a_warning() {
    let [ca, other, own] = ["company", "other", "own"].map(TestCa::new);
    let (mut revoked, cut) = (ca.issue(&["a.test"]), &other.pem[..99]);
    revoked.cert = revoked.cert.trim().to_owned() + cut;
    for (more_cas, more_lists, why) in [
        (&*other.pem, String::new(), "has no revocation list"),
        (cut, String::new(), "no CA certificate in PEM form"),
        ("", ca.list(&[]), "name the same issuer"),
        (&*own.pem, own.list(&[]), "among both"),
    ] {
        let cas = ca.pem.trim().to_owned() + more_cas;
        let lists = ca.list(&[revoked.serial]).trim().to_owned() + &more_lists;
        let cas = CaBundle::from_pem(cas.as_bytes(), Some(lists.as_bytes())).expect(why);
        let cas = cas.apart_from(own.bundle().cas()).expect(why);

        assert!(cas.skipped().expect(why).contains(why), "{why}");
        assert_eq!(cas.cas(), ca.bundle().cas());
        assert!(verdict(&cas, &revoked).contains("Revoked"));
    }
}

#[test]
fn the_root_in_use_gives_the_expiry_and_is_trusted_beyond_it() {
    let roots = [1000, 1 << 33].map(|end| (TestCa::valid(None, "root", 0, end), end));
    let both = roots[0].0.pem.clone() + &roots[1].0.pem;
    let cas = CaBundle::from_pem(both.as_bytes(), None).expect("a bundle");
    for (root, end) in &roots {
        let mut leaf = TestCa::below(Some(root), "issuer").issue(&["a.test"]);
        leaf.cert += &root.pem;
        let (leaf, name) = (leaf.certificate(), "a.test".parse().expect("a name"));
        let made = Credentials::from_company(Default::default(), 1, leaf.clone(), cas.clone(), name);
        let made = made.expect("credentials");
        let of_ca = made.ends().last().expect("an end");
        assert_eq!((&*of_ca.name, of_ca.at.as_secs()), ("peer-company-ca", *end));
        assert_eq!(made.reverify(leaf.chain(), 2, true, true), Ok(()));
    }
    assert_eq!(cas.end("unused", &[]).expect("the last").at.as_secs(), 1 << 33);
}

#[test]
fn an_unusable_key_is_refused_with_the_kinds_that_work() {
    let leaf = TestCa::new("company").issue(&["a.test"]);
    let key = leaf.cert.replace("CERTIFICATE", "PRIVATE KEY");
    let error = CompanyCertificate::from_pem(leaf.cert.as_bytes(), key.as_bytes()).expect_err("no key");
    assert!(error.to_string().contains("P-256 or P-384"), "{error}");
}

#[cfg(feature = "server")]
#[test]
fn an_old_list_is_kept_only_for_an_issuer_that_is_still_trusted() {
    let [root, next_root] = ["root"; 2].map(TestCa::new);
    let [issuer, next] = ["issuer"; 2].map(|name| TestCa::below(Some(&root), name));
    let (own, old) = (issuer.issue(&["a.test"]), root.bundle_with(&(root.list(&[]) + &issuer.list(&[]))));
    for (ca, lists, is_kept) in [
        (&root, root.list(&[]) + &next.list(&[]), true),
        (&root, next_root.list(&[]) + &issuer.list(&[]), true),
        (&root, root.list(&[]) + &issuer.list(&[own.serial]), false),
        (&root, root.list(&[issuer.serial]) + &next.list(&[]), false),
        (&root, root.list(&[]), false),
        (&next_root, next_root.list(&[]) + &next.list(&[]), false),
    ] {
        let mixed =
            ca.bundle_with(&lists).keeping_lists_of(&old, own.certificate().chain(), rustls_pki_types::UnixTime::now());
        assert_eq!(mixed.map(|cas| verdict(&cas, &own)).as_deref(), is_kept.then_some("ok"));
    }
}
