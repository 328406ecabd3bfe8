//! The rules of a reload, over all combinations of files and in sequences.

use std::collections::BTreeSet;
use std::time::Duration;

use rcgen::ExtendedKeyUsagePurpose::ClientAuth;

use super::*;
use crate::pki::company::test_ca::{Leaf, TestCa};
use crate::types::random::Random;
use crate::types::test_tier::by_tier;

const NOW_S: u64 = 1 << 31;
const NOW: UnixTime = UnixTime::since_unix_epoch(Duration::from_secs(NOW_S));

/// The edge's certificate. Unless its name says otherwise, it is from the first key of the intermediate.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Cert {
    First,
    Renewed,
    OfNextKey,
    Expired,
    Early,
    Unreadable,
}

/// The CAs of the edge.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Cas {
    Root,
    RootAndRetired,
    RootAndAdded,
    /// This bundle lacks the root of the edge's certificates.
    Added,
}

/// The list that has the name of the issuer.
#[derive(Clone, Copy, Debug, PartialEq)]
enum List {
    Empty,
    NamesAlice,
    NamesBobAndFirst,
    OfNextKeyNamesBob,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Peers {
    Accept,
    RefuseTheSame,
    /// The peers' own list revokes the edge's first certificate.
    RefuseTheSameAndRevokeFirst,
    RefuseAnother,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Client {
    Alice,
    Bob,
    OfNextKey,
    OfRetired,
    OfAdded,
}

#[derive(Clone, Copy, Debug)]
struct Files {
    cert: Cert,
    cas: Cas,
    list: List,
    peers: Peers,
}

const CLIENTS: [Client; 5] = [Client::Alice, Client::Bob, Client::OfNextKey, Client::OfRetired, Client::OfAdded];
const CAS: [Cas; 4] = [Cas::Root, Cas::RootAndRetired, Cas::RootAndAdded, Cas::Added];
const LISTS: [List; 4] = [List::Empty, List::NamesAlice, List::NamesBobAndFirst, List::OfNextKeyNamesBob];
const START: Files =
    Files { cert: Cert::First, cas: Cas::RootAndRetired, list: List::NamesAlice, peers: Peers::Accept };

fn all_files() -> Vec<Files> {
    let mut all = Vec::new();
    for cert in [Cert::First, Cert::Renewed, Cert::OfNextKey, Cert::Expired, Cert::Early, Cert::Unreadable] {
        for peers in [Peers::Accept, Peers::RefuseTheSame, Peers::RefuseTheSameAndRevokeFirst, Peers::RefuseAnother] {
            for cas in CAS {
                all.extend(LISTS.map(|list| Files { cert, cas, list, peers }));
            }
        }
    }
    all
}

impl Cas {
    fn covers(self, client: Client) -> bool {
        match client {
            Client::OfRetired => self == Self::RootAndRetired,
            Client::OfAdded => matches!(self, Self::RootAndAdded | Self::Added),
            _ => self != Self::Added,
        }
    }
}

impl List {
    fn names(self, client: Client) -> bool {
        match self {
            Self::Empty => false,
            Self::NamesAlice => client == Client::Alice,
            Self::NamesBobAndFirst | Self::OfNextKeyNamesBob => client == Client::Bob,
        }
    }

    fn is_of_next_key(self) -> bool {
        self == Self::OfNextKeyNamesBob
    }

    /// A list with the name of a client's issuer, but from another key, has that client refused.
    fn lets_in(self, client: Client) -> bool {
        match client {
            Client::Alice | Client::Bob => !self.is_of_next_key() && !self.names(client),
            Client::OfNextKey => self.is_of_next_key(),
            Client::OfRetired | Client::OfAdded => true,
        }
    }
}

/// All certificates and bundles, in the order of their enums.
struct Site {
    certificates: [CompanyCertificate; 5],
    clients: [CompanyCertificate; 5],
    bundles: [[CaBundle; 4]; 4],
    of_peers: CompanyCertificate,
}

fn bundle(cas: &[&TestCa], lists: &str) -> CaBundle {
    let pem: String = cas.iter().map(|ca| ca.pem.as_str()).collect();
    CaBundle::from_pem(pem.as_bytes(), Some(lists.as_bytes())).expect("a bundle")
}

fn issue(ca: &TestCa) -> Leaf {
    ca.issue(&["a.test"])
}

impl Site {
    fn new() -> Self {
        let [root, retired, added] = ["root", "retired", "added"].map(TestCa::new);
        let [issuer, next_key] = ["issuer"; 2].map(|name| TestCa::below(Some(&root), name));
        let certificates = [
            issue(&issuer),
            issue(&issuer),
            issue(&next_key),
            issuer.leaf(&["a.test"]).valid(0, NOW_S - 1).issue(),
            issuer.leaf(&["a.test"]).valid(NOW_S + 1, 2 * NOW_S).issue(),
        ];
        let clients = [&issuer, &issuer, &next_key, &retired, &added].map(issue);

        let of_roots = root.list(&[]) + &retired.list(&[]) + &added.list(&[]);
        let lists = [
            issuer.list(&[]),
            issuer.list(&[clients[0].serial]),
            issuer.list(&[clients[1].serial, certificates[0].serial]),
            next_key.list(&[clients[1].serial]),
        ];
        let lists = lists.map(|list| list + &of_roots);
        let cas: [&[&TestCa]; 4] = [&[&root], &[&root, &retired], &[&added, &root], &[&added]];

        Self {
            certificates: certificates.each_ref().map(Leaf::certificate),
            clients: clients.each_ref().map(Leaf::certificate),
            bundles: cas.map(|cas| lists.each_ref().map(|lists| bundle(cas, lists))),
            of_peers: issue(&issuer).certificate(),
        }
    }

    fn bundle(&self, cas: Cas, list: List) -> CaBundle {
        self.bundles[cas as usize][list as usize].clone()
    }

    fn decide(&self, old: &EdgeIdentity, files: Files) -> Result<Decision, Failure> {
        let certificate = self.certificates.get(files.cert as usize).cloned();
        let refusal = |certificate, list| PeersRefusal { certificate, cas: Some(self.bundle(Cas::Root, list)) };
        let refusal = match files.peers {
            Peers::Accept => None,
            Peers::RefuseTheSame => Some(refusal(certificate.clone(), List::Empty)),
            Peers::RefuseTheSameAndRevokeFirst => Some(refusal(certificate.clone(), List::NamesBobAndFirst)),
            Peers::RefuseAnother => Some(refusal(Some(self.of_peers.clone()), List::Empty)),
        };
        let offer = Offer {
            own: None,
            cas: Some(self.bundle(files.cas, files.list)),
            certificate: certificate.map(Some).ok_or_else(|| Failure::new("unreadable")),
        };
        decide(old, offer, refusal.as_ref(), NOW)
    }

    fn admitted(&self, identity: &EdgeIdentity) -> BTreeSet<Client> {
        clients(|client| accepts(identity, &self.clients[client as usize]))
    }
}

fn clients(test: impl Fn(Client) -> bool) -> BTreeSet<Client> {
    CLIENTS.into_iter().filter(|client| test(*client)).collect()
}

fn presents(identity: &EdgeIdentity, certificate: &CompanyCertificate) -> bool {
    identity.company_parts().0.map(CompanyCertificate::chain) == Some(certificate.chain())
}

/// An edge, with what the rules expect of it.
#[derive(Clone)]
struct Edge {
    identity: EdgeIdentity,
    cert: Cert,
    /// Whether its CAs are just those of `Cas::Added`.
    has_only_added: bool,
    list: List,
    /// The lists since the last whole reload, and the list of that reload.
    seen: Vec<List>,
    admitted: BTreeSet<Client>,
}

impl Edge {
    fn start(site: &Site) -> Self {
        let certificate = site.certificates[START.cert as usize].clone();
        let identity = EdgeIdentity::from_company(certificate, site.bundle(START.cas, START.list));
        let admitted = site.admitted(&identity);
        assert_eq!(admitted, [Client::Bob, Client::OfRetired].into());
        Self { identity, cert: START.cert, has_only_added: false, list: START.list, seen: vec![START.list], admitted }
    }

    /// Reloads, and checks the outcome against the rules of the manual.
    fn reload(&mut self, site: &Site, files: Files) {
        let context = format!("{files:?} after {:?} with {:?}", self.cert, self.seen);
        let decision = site.decide(&self.identity, files);
        let may_stay = files.cas != Cas::Added || self.has_only_added;
        let is_usable = matches!(files.cert, Cert::First | Cert::Renewed | Cert::OfNextKey);
        assert_eq!(decision.is_ok(), is_usable || may_stay, "{context}");
        let Ok(decision) = decision else {
            return;
        };

        self.seen.push(files.list);
        let is_whole = is_usable && self.expect_usable(files, may_stay);
        if !is_usable {
            self.admitted.retain(|client| files.cas.covers(*client) && !files.list.names(*client));
        }
        self.identity = decision.identity;

        assert_eq!(decision.kept.is_none(), is_whole, "{context}");
        assert!(presents(&self.identity, &site.certificates[self.cert as usize]), "{context}");
        assert_eq!(site.admitted(&self.identity), self.admitted, "{context}");
    }

    /// Returns whether the files are taken whole.
    fn expect_usable(&mut self, files: Files, may_stay: bool) -> bool {
        let is_refused = matches!(files.peers, Peers::RefuseTheSame | Peers::RefuseTheSameAndRevokeFirst);
        let is_revoked = self.cert == Cert::First
            && (files.peers == Peers::RefuseTheSameAndRevokeFirst || self.seen.contains(&List::NamesBobAndFirst));
        let keeps_cert = is_refused && may_stay && !is_revoked && files.cert != self.cert;
        if !keeps_cert {
            self.cert = files.cert;
        }

        let fits_chain = |list: List| list.is_of_next_key() == (self.cert == Cert::OfNextKey);
        let keeps_list =
            files.peers != Peers::Accept && files.cas != Cas::Added && fits_chain(self.list) && !fits_chain(files.list);
        if !keeps_list {
            self.list = files.list;
        }

        let is_whole = !keeps_cert && !keeps_list;
        if is_whole {
            self.seen = vec![files.list];
        }
        self.has_only_added = files.cas == Cas::Added;
        self.admitted = clients(|client| {
            files.cas.covers(client) && self.list.lets_in(client) && !self.seen.iter().any(|list| list.names(client))
        });
        is_whole
    }
}

#[test]
fn every_combination_of_files_keeps_to_the_rules() {
    let site = Site::new();
    let start = Edge::start(&site);
    for files in all_files() {
        start.clone().reload(&site, files);
    }
}

#[test]
fn sequences_of_reloads_keep_to_the_rules() {
    let site = Site::new();
    for seed in 0..by_tier(2, 40) {
        let mut random = Random::new(seed);
        let mut edge = Edge::start(&site);
        let mut left = all_files();
        while !left.is_empty() {
            edge.reload(&site, left.swap_remove(random.index(left.len())));
        }
    }
}

/// Offers a certificate that is unusable, since it is only for clients.
fn offer_unusable(old: &EdgeIdentity, own: Option<EdgeIdentity>, cas: Option<CaBundle>) -> Result<Decision, Failure> {
    let leaf = TestCa::new("any").leaf(&["a.test"]).only_for(ClientAuth).issue();
    let certificate = Ok(Some(leaf.certificate()));
    decide(old, Offer { own, cas, certificate }, None, NOW)
}

/// Offers a certificate of `issuer` that the peers refuse.
fn offer_refused(old: &EdgeIdentity, issuer: &TestCa, cas: CaBundle, of_peers: CaBundle) -> Decision {
    let certificate = Some(issue(issuer).certificate());
    let refusal = PeersRefusal { cas: Some(of_peers), certificate: certificate.clone() };
    let offer = Offer { own: None, cas: Some(cas), certificate: Ok(certificate) };
    decide(old, offer, Some(&refusal), NOW).expect("usable")
}

fn admits(identity: &EdgeIdentity, client: &Leaf) -> bool {
    accepts(identity, &client.certificate())
}

fn accepts(identity: &EdgeIdentity, client: &CompanyCertificate) -> bool {
    let chain = client.chain();
    identity.client_verifier().verify_client_cert(&chain[0], &chain[1..], NOW).is_ok()
}

#[test]
fn cas_are_compared_by_subject_and_key() {
    let [root, other, same_name] = ["root", "other", "other"].map(TestCa::new);
    let clients = [&other, &same_name].map(issue);
    let cas = |texts: [&str; 2]| CaBundle::from_pem(texts.concat().as_bytes(), None).expect("a bundle");
    let issued_again = other.cross_sign(&other, "other");
    // The edge's own root is not among the CAs in the second case, so they must count as unchanged.
    for (signer, later, expected) in [
        (&root, &issued_again, [true, false]),
        (&TestCa::new("servers"), &issued_again, [true, false]),
        (&root, &same_name.pem, [false, false]),
    ] {
        let old = EdgeIdentity::from_company(issue(signer).certificate(), cas([&root.pem, &other.pem]));
        let new = offer_unusable(&old, None, Some(cas([later, &root.pem]))).expect("partly taken");
        assert_eq!(clients.each_ref().map(|client| admits(&new.identity, client)), expected);
    }
}

#[test]
fn during_a_move_the_clusters_own_cas_and_lists_keep_to_the_same_rules() {
    let [company, kept, removed, added] = ["company", "kept", "removed", "added"].map(TestCa::new);
    let clients = [&kept, &kept, &kept, &removed, &added].map(issue);
    let leaf = issue(&kept);
    let own = |cas: &[&TestCa], revoked: &[u64]| {
        let pem: String = cas.iter().map(|ca| ca.pem.as_str()).collect();
        let lists: String = cas.iter().map(|ca| ca.list(revoked)).collect();
        Some(EdgeIdentity::from_pem(&pem, &leaf.cert, &leaf.key, &lists).expect("an identity"))
    };

    for cas in [None, Some(company.bundle())] {
        let first = own(&[&kept, &removed], &[clients[0].serial]);
        let mut edge = edge_identity(first, cas.clone(), Some(issue(&company).certificate())).expect("usable");
        for later in [own(&[&kept, &added], &[clients[1].serial]), own(&[&kept, &removed], &[])] {
            edge = offer_unusable(&edge, later, cas.clone()).expect("partly taken").identity;
            let admitted = clients.each_ref().map(|client| admits(&edge, client));
            assert_eq!(admitted, [false, false, true, false, false]);
        }

        for _ in 0..2 {
            edge = offer_unusable(&edge, own(&[&added], &[]), cas.clone()).expect("partly taken").identity;
            assert!(clients.iter().all(|client| !admits(&edge, client)));
        }
    }
}

#[test]
fn an_own_client_that_shows_a_later_ca_of_the_company_stays_out() {
    let [root, ours] = ["root", "ours"].map(TestCa::new);
    let added = TestCa::below(Some(&root), "added");
    let leaf = issue(&ours);
    let own = || Some(EdgeIdentity::from_pem(&ours.pem, &leaf.cert, &leaf.key, &ours.list(&[])).expect("an identity"));
    let lists = |revoked: &[u64]| root.list(revoked) + &added.list(&[]);
    let mut client = issue(&ours);
    client.cert += &added.pem;
    let first = Some(bundle(&[&root], &lists(&[])));
    let mut edge = edge_identity(own(), first, Some(issue(&root).certificate())).expect("usable");
    assert!(admits(&edge, &client));
    for later in [bundle(&[&root, &added], &lists(&[])), bundle(&[&root], &lists(&[added.serial]))] {
        edge = offer_unusable(&edge, own(), Some(later)).expect("partly taken").identity;
        assert!(!admits(&edge, &client));
    }
}

#[test]
fn a_change_between_an_intermediate_and_its_root_locks_out_only_the_clients_of_other_cas() {
    let [root, removed] = ["root", "removed"].map(TestCa::new);
    let [issuer, sibling] = ["issuer", "sibling"].map(|name| TestCa::below(Some(&root), name));
    let clients = [&issuer, &sibling, &removed].map(issue);
    let cas = |pem: &str| CaBundle::from_pem(pem.as_bytes(), None).expect("a bundle");
    for (first, later) in [(&issuer, &root), (&root, &issuer)] {
        let first = cas(&(first.pem.clone() + &removed.pem));
        let mut edge = EdgeIdentity::from_company(issue(&issuer).certificate(), first.clone());
        // The first files come back as a stale copy.
        for offered in [cas(&later.pem), first] {
            edge = offer_unusable(&edge, None, Some(offered)).expect("partly taken").identity;
            assert_eq!(clients.each_ref().map(|client| admits(&edge, client)), [true, false, false]);
        }
    }
}

#[test]
fn a_root_in_place_of_its_intermediate_shuts_out_what_is_revoked_between_them() {
    let root = TestCa::new("root");
    let middle = TestCa::below(Some(&root), "middle");
    let issuer = TestCa::below(Some(&middle), "issuer");
    let lists = |revoked: &[u64]| root.list(revoked) + &middle.list(&[]) + &issuer.list(&[]);
    let [own, client] = [(); 2].map(|()| {
        let mut leaf = issue(&issuer);
        leaf.cert += &middle.pem;
        leaf
    });

    let revoked = &[middle.serial][..];
    for (before, after) in [(&[][..], &[][..]), (&[], revoked), (revoked, revoked)] {
        let edge = EdgeIdentity::from_company(own.certificate(), bundle(&[&issuer], &lists(before)));
        assert!(admits(&edge, &client));
        let later = offer_unusable(&edge, None, Some(bundle(&[&root], &lists(after)))).expect("partly taken");
        assert_eq!(admits(&later.identity, &client), after.is_empty());
        assert!(!admits(&later.identity, &issue(&issuer).without_intermediates()));
    }
}

#[test]
fn a_removed_ca_is_no_longer_named_to_clients() {
    let [root, removed] = ["root", "removed"].map(TestCa::new);
    let issuer = TestCa::below(Some(&root), "issuer");
    let both = CaBundle::from_pem((root.pem.clone() + &removed.pem).as_bytes(), None).expect("a bundle");
    let edge = EdgeIdentity::from_company(issue(&issuer).certificate(), both);
    // Without the root's name, a client below the intermediate might send no certificate.
    for (later, named) in [(&root, 1), (&issuer, 2)] {
        let edge = offer_unusable(&edge, None, Some(later.bundle())).expect("partly taken").identity;
        assert_eq!(edge.client_verifier().root_hint_subjects().len(), named);
    }
}

#[test]
fn the_old_certificate_is_preferred_only_while_its_whole_chain_lasts() {
    let root = TestCa::new("root");
    for (from, until, is_kept) in [
        (0, NOW_S + EXPIRY_MARGIN_S, true),
        (0, NOW_S + EXPIRY_MARGIN_S - 1, false),
        (0, NOW_S - 1, false),
        (NOW_S + 1, 2 * NOW_S, false),
    ] {
        let with_short_issuer = issue(&TestCa::valid(Some(&root), "issuer", from, until));
        for leaf in [with_short_issuer, root.leaf(&["a.test"]).valid(from, until).issue()] {
            let old = EdgeIdentity::from_company(leaf.certificate(), root.bundle());
            let new = offer_refused(&old, &root, root.bundle(), root.bundle());
            assert_eq!(presents(&new.identity, &leaf.certificate()), is_kept, "{from} to {until}");
        }
    }
}

#[test]
fn an_expired_certificate_in_the_old_chain_counts_only_on_its_path_to_a_root() {
    let root = TestCa::new("root");
    let expired = TestCa::valid(Some(&root), "expired", 0, NOW_S - 1);
    for (parent, is_kept) in [(&root, true), (&expired, false)] {
        let issuer = TestCa::below(Some(parent), "issuer");
        let mut leaf = issue(&issuer);
        leaf.cert += &expired.pem;
        let old = EdgeIdentity::from_company(leaf.certificate(), root.bundle());
        let new = offer_refused(&old, &root, root.bundle(), issuer.bundle());
        assert_eq!(presents(&new.identity, &leaf.certificate()), is_kept);
    }
}

#[test]
fn the_old_certificate_is_not_preferred_once_the_peers_revoke_its_issuer() {
    let root = TestCa::new("root");
    let issuer = TestCa::below(Some(&root), "issuer");
    for leaf in [issue(&issuer), issue(&issuer).without_intermediates()] {
        let old = EdgeIdentity::from_company(leaf.certificate(), root.bundle());
        for revoked in [&[][..], &[issuer.serial]] {
            let of_peers = bundle(&[&root, &issuer], &(root.list(revoked) + &issuer.list(&[])));
            let new = offer_refused(&old, &root, root.bundle(), of_peers);
            assert_eq!(presents(&new.identity, &leaf.certificate()), revoked.is_empty());
        }
    }
}

#[test]
fn a_revoked_certificate_beside_a_path_changes_nothing() {
    let root = TestCa::new("root");
    let [issuer, unused] = ["issuer", "unused"].map(|name| TestCa::below(Some(&root), name));
    let lists = |revoked: &[u64]| root.list(revoked) + &issuer.list(&[]) + &unused.list(&[]);
    let revoking = || bundle(&[&root], &lists(&[unused.serial]));
    let mut leaf = issue(&issuer);
    leaf.cert += &unused.pem;
    let edge = EdgeIdentity::from_company(leaf.certificate(), bundle(&[&root, &unused], &lists(&[])));
    let later = offer_unusable(&edge, None, Some(revoking())).expect("partly taken").identity;
    assert!(admits(&later, &leaf));
    assert!(!admits(&later, &issue(&unused)));
    let later = offer_refused(&edge, &root, bundle(&[&root], &lists(&[])), revoking());
    assert!(presents(&later.identity, &leaf.certificate()));
}

#[test]
fn a_ca_that_is_issued_again_outlives_the_revocation_of_its_first_issue() {
    let root = TestCa::new("root");
    let issuer = TestCa::below(Some(&root), "issuer");
    let lists = |revoked: &[u64]| root.list(revoked) + &issuer.list(&[]);
    let client = issue(&issuer).without_intermediates();
    let edge = EdgeIdentity::from_company(issue(&root).certificate(), bundle(&[&root, &issuer], &lists(&[])));
    let cas = root.pem.clone() + &root.cross_sign(&issuer, "issuer");
    let cas = CaBundle::from_pem(cas.as_bytes(), Some(lists(&[issuer.serial]).as_bytes())).expect("a bundle");
    assert!(admits(&offer_unusable(&edge, None, Some(cas)).expect("partly taken").identity, &client));
}

#[test]
fn a_revoked_intermediate_stays_out_until_a_reload_is_taken_whole() {
    let root = TestCa::new("root");
    let issuer = TestCa::below(Some(&root), "issuer");
    let lists = |revoked| root.list(revoked) + &issuer.list(&[]);
    let clients = [issue(&issuer), issue(&issuer).without_intermediates()];
    let cas = bundle(&[&root, &issuer], &lists(&[]));
    let edge = EdgeIdentity::from_company(issue(&root).certificate(), cas.clone());
    assert!(clients.iter().all(|client| admits(&edge, client)));
    let revoked = [issuer.serial];
    let revoking = bundle(&[&root, &issuer], &lists(&revoked));
    let edge = offer_unusable(&edge, None, Some(revoking)).expect("partly taken").identity;
    assert!(clients.iter().all(|client| !admits(&edge, client)));
    let edge = offer_refused(&edge, &root, cas.clone(), cas).identity;
    assert!(clients.iter().all(|client| !admits(&edge, client)));
}
