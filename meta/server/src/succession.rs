//! Tracks which incarnation of the cluster this server belongs to, and whether a later one has superseded it (rule M1).
//! Each recovery of lost metadata starts a new incarnation with a higher number. A process proves an incarnation with a
//! *card*: a record of that number and the servers' addresses, signed by the cluster's root key.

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
use crate::log::file;
use crate::process::lock;
use crate::signer::Signer;
use cairn_meta::log::LogError;
use cairn_meta::state::{Refusal, State};

/// Name of the file in which a server stores the signed proof that the cluster's metadata has since been recovered on
/// other servers, so that it keeps refusing to serve after a restart.
const FILE: &str = "superseded";
const MAGIC: &[u8; 8] = b"CAIRNOLD";
const FORMAT: u16 = 1;

/// Tracks whether this metadata server has become obsolete because the cluster's metadata was recovered on other
/// servers. Stores the server's incarnation number, which each recovery raises, and any signed proof of a higher one,
/// along with the signing keys and the cluster's format version. Shared by the driver thread, the gRPC services and the
/// Raft transport.
pub(crate) struct Succession {
    dir: PathBuf,
    pub(crate) signer: Signer,
    cards: Mutex<Cards>,
    is_recovering: AtomicBool,
    level: AtomicU32,
}

struct Cards {
    /// Signed record of this server's cluster incarnation, a number that each recovery of lost metadata raises. `None`
    /// until the server has joined the cluster.
    own: Option<IncarnationCard>,
    /// Signed proof, presented by a peer, that the cluster's metadata has been recovered on other servers and this
    /// server is obsolete. Of several proofs, the one for the latest recovery is kept. `None` if there is none.
    later: Option<IncarnationCard>,
    /// Whether `later` has yet to be written to the file.
    is_unsaved: bool,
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
            cards: Mutex::new(Cards {
                own: None,
                later,
                is_unsaved: false,
            }),
            is_recovering: AtomicBool::default(),
            level: AtomicU32::default(),
        };
        succession.follow(state);
        succession.announce();
        Ok(succession)
    }

    /// Refreshes the values cached from the replicated `state`: the root key with which this server signs, the signed
    /// record by which other processes tell current metadata servers from obsolete ones, the cluster's format version,
    /// and whether a metadata recovery is in progress.
    pub(crate) fn follow(&self, state: &State) {
        self.is_recovering.store(state.is_recovering(), Ordering::Relaxed);
        self.level.store(state.feature_level().0, Ordering::Relaxed);
        let Some(cluster) = state.cluster() else { return };
        let addresses = || state.members().values().map(|member| &member.address);
        let has_other_root = self.signer.follow(state.root());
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

    /// Records the `card` that a peer has presented: a signed record of a cluster incarnation, the number that each
    /// metadata recovery raises. A later incarnation than this server's own marks this server as superseded. Ignores a
    /// card that is forged or not newer than the known ones.
    pub(crate) fn record_card(&self, card: Option<IncarnationCard>) {
        let mut cards = lock(&self.cards);
        let highest = cards.highest().map(IncarnationCard::incarnation);
        let Some(card) = card.filter(|card| Some(card.incarnation()) > highest) else {
            return;
        };
        if !card.is_valid(&self.signer.identity().roots(), self.signer.identity().cluster()) {
            return;
        }
        cards.is_unsaved = cards.own.is_some();
        cards.later = Some(card);
        if let Err(error) = self.save(&mut cards) {
            tracing::error!("{error}");
        }
        drop(cards);
        self.announce();
    }

    /// Repeats the write of the proof that this server is superseded, if that has failed. Its error is already logged.
    pub(crate) fn save_if_unsaved(&self) {
        let _ = self.save(&mut lock(&self.cards));
    }

    fn save(&self, cards: &mut Cards) -> Result<(), LogError> {
        if let Some(later) = cards.later.as_ref().filter(|_| cards.is_unsaved) {
            file::write(&self.dir, FILE, MAGIC, FORMAT, &later.to_bytes())?;
        }
        cards.is_unsaved = false;
        Ok(())
    }

    /// Exchanges signed incarnation numbers, which each recovery of lost metadata raises, with the servers at all
    /// addresses of `client`. The side with the lower number thereby learns that it predates a recovery and is
    /// obsolete.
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

    /// Returns the signed record of this server's cluster incarnation, a number that each recovery of lost metadata
    /// raises. A server that has not joined yet returns the highest one that it has seen.
    pub(crate) fn card(&self) -> Option<IncarnationCard> {
        let cards = lock(&self.cards);
        cards.own.as_ref().or(cards.later.as_ref()).cloned()
    }

    /// Returns [`card`](Self::card) encoded for a response, or an empty vector if there is none. That signed record
    /// tells the receiver how recent this server's metadata is, so that servers left over from before a metadata
    /// recovery are detected.
    pub(crate) fn card_bytes(&self) -> Vec<u8> {
        self.card().map(|card| card.to_bytes()).unwrap_or_default()
    }

    /// Returns this server's cluster incarnation, the number that each metadata recovery raises, as recorded in
    /// [`card`](Self::card).
    pub(crate) fn incarnation(&self) -> ClusterIncarnation {
        self.card().map(|card| card.incarnation()).unwrap_or_default()
    }

    /// Returns the cluster's feature level (the version of its data and wire formats), as of the last log entry that
    /// this server has applied.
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

    /// Fails once this server is superseded, because the cluster's metadata has since been recovered on other servers.
    /// The error includes the addresses of the new servers.
    pub(crate) fn check(&self) -> Result<(), Status> {
        match &*lock(&self.cards) {
            Cards {
                own: Some(_),
                later: Some(later),
                ..
            } => Err(superseded(later)),
            _ => Ok(()),
        }
    }

    /// Rejects a Raft message whose sender's cluster incarnation, `theirs`, differs from this server's. Each metadata
    /// recovery starts a new incarnation with a new Raft log, so the sender's terms and indexes would be unrelated.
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
        "this metadata server is obsolete: the cluster was recovered without it and now runs at {}. Stop this \
         server, and start it with --join and an empty directory",
        by.addresses().join(", ")
    );
    let mut status = refusal_status(Refusal::new(Code::Superseded, message));
    attach_card(status.metadata_mut(), Some(by));
    status
}
