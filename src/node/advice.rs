//! A node's advice: one text of each kind, which lasts until its cause ends. Code decides by the kinds.
//!
//! New texts should have no semicolon, which separates the parts of a status's advice.

use super::context::NodeContext;
use super::events::NodeEvent;
use super::status::{PublishedStatus, Stale};
use crate::types::AdviceKind;

impl NodeContext {
    /// Shows the advice of this kind in the status, or ends it. This is the only writer, and sends each change.
    pub(crate) fn advise(&self, kind: AdviceKind, text: impl Into<Option<String>>) {
        let text = text.into();
        let mut published = self.published();
        let before = match &text {
            Some(text) => published.advice.insert(kind, text.clone()),
            None => published.advice.remove(&kind),
        };

        // These texts have running figures, whose events would crowd out all others.
        let has_figures = matches!(kind, AdviceKind::FollowerStalls | AdviceKind::Behind);
        if before == text || has_figures && before.is_some() == text.is_some() {
            return;
        }

        // The lock keeps the events of several threads in order. The log may block, so it comes after.
        let event = NodeEvent::AdviceChanged { kind, text };
        self.emit_unlogged(event.clone());
        drop(published);
        event.log(self.me.node);
    }

    /// As [`advise`](Self::advise), for any number of sentences.
    pub(super) fn advise_all(&self, kind: AdviceKind, sentences: &[String]) {
        self.advise(kind, (!sentences.is_empty()).then(|| sentences.join("; ")));
    }

    /// Ends the advice of the core, except the kind that is `kept`.
    pub(super) fn end_core_advice(&self, kept: Option<AdviceKind>) {
        for kind in AdviceKind::OF_CORE.into_iter().filter(|kind| Some(*kind) != kept) {
            self.advise(kind, None);
        }
    }

    /// Updates the advice that follows from the settings and the transport. Each status does so too, since a
    /// replacement must learn at once that its ID is contested.
    pub(super) fn refresh_advice(&self) {
        let published = self.published();
        let mistakes = self.addresses.as_ref().map(|addresses| addresses.mistakes(published.configuration.as_deref()));
        let found = [
            (AdviceKind::PeerAddress, self.other_addresses(&published)),
            (AdviceKind::Settings, mistakes.unwrap_or_default()),
            (AdviceKind::MissingPeers, Vec::from_iter(self.missing_peers(&published))),
            (AdviceKind::Contested, self.contested_members(&published)),
            (AdviceKind::Stranded, Vec::from_iter(self.stranded(&published))),
        ];
        drop(published);

        for (kind, sentences) in found {
            self.advise_all(kind, &sentences);
        }
    }

    /// A sentence for a node whose addition a later leader may have dropped. A voter would learn that by campaigning.
    fn stranded(&self, published: &PublishedStatus) -> Option<String> {
        let text = "this node has no vote and hears no leader: if the voters do not list it, it has been removed or \
                    was never added, and it needs an empty data directory to be added";
        let has_no_vote = !published.configuration.as_ref()?.is_voter(self.me);
        let is_removed = published.advice.contains_key(&AdviceKind::Removed);
        (has_no_vote && *self.stale.borrow() == Some(Stale::NoLeader) && !is_removed).then(|| text.to_owned())
    }

    /// A sentence about the peers that a blank node lacks.
    fn missing_peers(&self, published: &PublishedStatus) -> Option<String> {
        let addresses = self.addresses.as_ref()?;
        // A blank node that has met a cluster has a leader, or advice about its place there.
        let has_place = published.advice.range(..=AdviceKind::OwnAddress).next().is_some();
        if published.configuration.is_some() || published.leader.is_some() || has_place {
            return None;
        }
        let is_connected = |node| published.awaited.iter().any(|peer| peer.node == node && peer.connected);
        self.id_in_use(published).or_else(|| addresses.missing_peers(is_connected))
    }

    /// A sentence about a peer that refuses this blank node, although the credentials and the port are in order.
    fn id_in_use(&self, published: &PublishedStatus) -> Option<String> {
        let transport = self.transport.as_ref()?;
        let mut unconnected = published.awaited.iter().filter(|peer| !peer.connected);
        let refusing = unconnected.find(|peer| transport.is_id_in_use(peer.node))?;
        Some(format!(
            "node {} refuses this node, because another data directory with its id is connected, or was: stop the old \
             node if this one is to replace it. If that has stopped and the refusal lasts for a minute, this \
             directory was copied: start with a new one",
            refusing.node
        ))
    }

    /// A sentence about each member under whose ID this node refuses an empty data directory.
    fn contested_members(&self, published: &PublishedStatus) -> Vec<String> {
        let (Some(members), Some(transport)) = (&published.configuration, &self.transport) else {
            return Vec::new();
        };
        let replicas = members.members().map(|member| member.replica);
        let contested = replicas.filter(|replica| transport.is_contested(*replica));
        // Release 0.2.0 looks for these words.
        let refuses = "this node refuses an empty data directory in favour of";
        let sentence = |replica| format!("{refuses} {replica}, which has the same id: stop one of the two");
        contested.map(sentence).collect()
    }

    /// A sentence about each member that this node reaches at another address than the configured one.
    fn other_addresses(&self, published: &PublishedStatus) -> Vec<String> {
        let members = published.configuration.iter().flat_map(|configuration| configuration.members());
        let sentences = members.filter_map(|member| {
            let node = member.replica.node;
            let listed = &member.peer_address;
            let reached = self.transport.as_ref()?.reached_elsewhere(node)?;
            (reached.to_string() != *listed)
                .then(|| format!("node {node} is listed at {listed}, but this node reaches it at {reached}"))
        });
        sentences.collect()
    }
}
