//! Which incarnation this server speaks for, and whether a later one has superseded it (rule M1).

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use cairn_api::client::show_card;
use cairn_api::{Code, MetaClient};
use cairn_proto::ids::ClusterIncarnation;
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::level::Level;
use tonic::Status;

use crate::api::call::refuse;
use crate::log::{LogError, file};
use crate::server::lock;
use crate::server::signer::Signer;
use crate::state::{Refusal, State};

/// The file with the card of a later incarnation. A superseded server stays so after a restart.
const FILE: &str = "superseded";
const MAGIC: &[u8; 8] = b"CAIRNOLD";
const FORMAT: u16 = 1;

/// Shared by the driver, the services and the transport.
pub(crate) struct Succession {
    dir: PathBuf,
    pub(crate) signer: Signer,
    cards: Mutex<Cards>,
    is_recovering: AtomicBool,
    level: AtomicU32,
}

struct Cards {
    /// `None` until this server has joined.
    own: Option<IncarnationCard>,
    /// The highest card that others have shown, if it is above the own one.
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

    /// Keeps the root and the own card up to date.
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
            let (authority, addresses) = (self.signer.authority(), Vec::from_iter(addresses().cloned()));
            cards.own = Some(IncarnationCard::sign(
                authority.root(),
                cluster,
                state.incarnation(),
                &addresses,
            ));
            cards.later.take_if(|later| later.incarnation() <= state.incarnation());
        }
    }

    /// Takes a card that somebody has shown. A forged or an older one changes nothing.
    pub(crate) fn hear_of(&self, card: Option<IncarnationCard>) {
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

    /// Shows this server's card at all addresses of the client, and takes the answers.
    pub(crate) async fn compare(&self, client: &MetaClient) {
        if let Some(card) = self.card() {
            client.hear_of(card);
        }
        client.survey().await;
        self.hear_of(client.incarnation());
    }

    fn announce(&self) {
        let refusal = self.check().err();
        metrics::gauge!("cairn_meta_superseded").set(f64::from(u8::from(refusal.is_some())));
        if let Some(status) = refusal {
            tracing::error!(code = Code::Superseded.as_str(), "{}", status.message());
        }
    }

    /// The card of this server's incarnation. A server that has not joined yet takes the highest that it knows.
    pub(crate) fn card(&self) -> Option<IncarnationCard> {
        let cards = lock(&self.cards);
        cards.own.as_ref().or(cards.later.as_ref()).cloned()
    }

    /// [`card`](Self::card) as a field of an answer.
    pub(crate) fn card_bytes(&self) -> Vec<u8> {
        self.card().map(|card| card.to_bytes()).unwrap_or_default()
    }

    /// The number on [`card`](Self::card).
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

    /// Refuses everything once this server is superseded. The refusal shows the way to the new servers.
    pub(crate) fn check(&self) -> Result<(), Status> {
        match &*lock(&self.cards) {
            Cards {
                own: Some(_),
                later: Some(later),
            } => Err(superseded(later)),
            _ => Ok(()),
        }
    }

    /// Refuses a Raft message of another incarnation: its terms and indexes mean something else.
    pub(crate) fn check_member(&self, theirs: ClusterIncarnation) -> Result<(), Status> {
        self.check()?;
        match lock(&self.cards).highest() {
            Some(card) if card.incarnation() != theirs => Err(superseded(card)),
            _ => Ok(()),
        }
    }
}

fn superseded(by: &IncarnationCard) -> Status {
    let words = format!(
        "this metadata server is superseded: the cluster was recovered at {}. Stop the server, and let it --join with \
         an empty directory",
        by.addresses().join(", ")
    );
    let mut status = refuse(Refusal::new(Code::Superseded, words));
    show_card(status.metadata_mut(), Some(by));
    status
}
