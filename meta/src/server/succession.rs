//! Tracks which incarnation of the cluster this server belongs to, and whether a metadata recovery has superseded it
//! with a later one (rule M1). An incarnation is proved by a signed *card*.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use cairn_api::client::attach_card;
use cairn_api::{Code, MetaClient};
use cairn_proto::ids::ClusterIncarnation;
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::level::Level;
use tonic::Status;

use crate::api::call::refusal_status;
use crate::log::{LogError, file};
use crate::server::lock;
use crate::server::signer::Signer;
use crate::state::{Refusal, State};

/// Name of the file that stores the signed card of a later cluster incarnation, so that a superseded server stays
/// superseded after a restart.
const FILE: &str = "superseded";
const MAGIC: &[u8; 8] = b"CAIRNOLD";
const FORMAT: u16 = 1;

/// This server's cluster incarnation, signer and feature level. Shared by the driver thread, the gRPC services and the
/// Raft transport.
pub(crate) struct Succession {
    dir: PathBuf,
    pub(crate) signer: Signer,
    cards: Mutex<Cards>,
    is_recovering: AtomicBool,
    level: AtomicU32,
}

struct Cards {
    /// Signed card of this server's cluster incarnation. `None` until the server has joined.
    own: Option<IncarnationCard>,
    /// The highest incarnation card that any peer has presented, if it is later than `own`.
    later: Option<IncarnationCard>,
}

impl Cards {
    fn highest(&self) -> Option<&IncarnationCard> {
        self.later.as_ref().or(self.own.as_ref())
    }
}

impl Succession {
    pub(crate) fn open(dir: &Path, signer: Signer, state: &State) -> Result<Succession, LogError> {
        let later = file::read(dir, FILE, MAGIC, FORMAT)?.and_then(|bytes| IncarnationCard::from_bytes(&bytes));
        let succession = Succession {
            dir: dir.to_path_buf(),
            signer,
            cards: Mutex::new(Cards { own: None, later }),
            is_recovering: AtomicBool::default(),
            level: AtomicU32::default(),
        };
        succession.follow(state);
        succession.announce();
        Ok(succession)
    }

    /// Updates the signing root, this server's incarnation card and the cached flags from `state`.
    pub(crate) fn follow(&self, state: &State) {
        self.is_recovering.store(state.is_recovering(), Ordering::Relaxed);
        self.level.store(state.feature_level().0, Ordering::Relaxed);
        let Some(cluster) = state.cluster() else { return };
        let addresses = || state.members().values().map(|member| &member.address);
        let has_other_root = self.signer.follow(&state.root);
        let mut cards = lock(&self.cards);
        if has_other_root
            || cards
                .own
                .as_ref()
                .is_none_or(|own| own.addresses().iter().ne(addresses()))
        {
            let authority = self.signer.authority();
            let addresses = Vec::from_iter(addresses().cloned());
            cards.own = Some(IncarnationCard::sign(
                authority.root(),
                cluster,
                state.incarnation(),
                &addresses,
            ));
            cards.later.take_if(|later| later.incarnation() <= state.incarnation());
        }
    }

    /// Records an incarnation card that a peer has presented. Ignores a card that is forged or not newer than the known
    /// ones.
    pub(crate) fn record_card(&self, card: Option<IncarnationCard>) {
        let mut cards = lock(&self.cards);
        let highest = cards.highest().map(IncarnationCard::incarnation);
        let Some(card) = card.filter(|card| Some(card.incarnation()) > highest) else {
            return;
        };
        if !card.is_valid(&self.signer.identity().roots(), self.signer.identity().cluster()) {
            return;
        }
        if cards.own.is_some()
            && let Err(error) = file::write(&self.dir, FILE, MAGIC, FORMAT, &card.to_bytes())
        {
            tracing::error!("{error}");
        }
        cards.later = Some(card);
        drop(cards);
        self.announce();
    }

    /// Presents this server's incarnation card at all addresses of `client`, and records any later card in the
    /// responses.
    pub(crate) async fn compare(&self, client: &MetaClient) {
        if let Some(card) = self.card() {
            client.observe_incarnation(card);
        }
        client.discover_incarnation().await;
        self.record_card(client.incarnation());
    }

    fn announce(&self) {
        let refusal = self.check().err();
        metrics::gauge!("cairn_meta_superseded").set(f64::from(u8::from(refusal.is_some())));
        if let Some(status) = refusal {
            tracing::error!(code = Code::Superseded.as_str(), "{}", status.message());
        }
    }

    /// Returns the card of this server's cluster incarnation. A server that has not joined yet returns the highest card
    /// it has seen.
    pub(crate) fn card(&self) -> Option<IncarnationCard> {
        let cards = lock(&self.cards);
        cards.own.as_ref().or(cards.later.as_ref()).cloned()
    }

    /// Returns [`card`](Self::card) encoded for a response, or an empty vector if there is none.
    pub(crate) fn card_bytes(&self) -> Vec<u8> {
        self.card().map(|card| card.to_bytes()).unwrap_or_default()
    }

    /// Returns the cluster incarnation number from [`card`](Self::card).
    pub(crate) fn incarnation(&self) -> ClusterIncarnation {
        self.card().map(|card| card.incarnation()).unwrap_or_default()
    }

    /// The cluster's feature level, as far as this server has applied the log.
    pub(crate) fn level(&self) -> Level {
        Level(self.level.load(Ordering::Relaxed))
    }

    pub(crate) fn is_recovering(&self) -> bool {
        self.is_recovering.load(Ordering::Relaxed)
    }

    pub(crate) fn is_superseded(&self) -> bool {
        let cards = lock(&self.cards);
        cards.own.is_some() && cards.later.is_some()
    }

    /// Fails once a recovery has superseded this server. The error includes the addresses of the new servers.
    pub(crate) fn check(&self) -> Result<(), Status> {
        match &*lock(&self.cards) {
            Cards {
                own: Some(_),
                later: Some(later),
            } => Err(superseded(later)),
            _ => Ok(()),
        }
    }

    /// Rejects a Raft message from another cluster incarnation, whose terms and indexes are unrelated.
    pub(crate) fn check_member(&self, theirs: ClusterIncarnation) -> Result<(), Status> {
        self.check()?;
        match lock(&self.cards).highest() {
            Some(card) if card.incarnation() != theirs => Err(superseded(card)),
            _ => Ok(()),
        }
    }
}

fn superseded(by: &IncarnationCard) -> Status {
    let message = format!(
        "this metadata server is superseded: the cluster was recovered at {}. Stop the server, and let it --join with \
         an empty directory",
        by.addresses().join(", ")
    );
    let mut status = refusal_status(Refusal::new(Code::Superseded, message));
    attach_card(status.metadata_mut(), Some(by));
    status
}
