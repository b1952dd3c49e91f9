//! Protobuf conversions for guests, claims (an export's request for a volume on behalf of a guest) and rulings (meta's
//! responses).

use cairn_proto::guests::{Claim, ClaimKind, ClaimTerms, Guest, Ruling, Verdict};
use cairn_proto::ids::{ClaimNumber, ClientId, Generation, GuestTurn, RingPosition};

use crate::{Code, admin, internal};

impl From<Guest> for admin::Guest {
    fn from(guest: Guest) -> admin::Guest {
        admin::Guest {
            id: guest.name.to_string(),
            export_id: guest.export.to_string(),
            process: guest.process,
            family: guest.family.map(|family| family.to_string()),
            description: guest.description,
            state: admin::GuestState::Unspecified.into(),
        }
    }
}

impl admin::Guest {
    /// Converts this protobuf message to a `Guest`, the identity of a VM or tool that uses a volume. `None` if a field
    /// is invalid.
    pub fn to_guest(self) -> Option<Guest> {
        Some(Guest {
            name: self.id.parse().ok()?,
            export: self.export_id.parse().ok()?,
            process: self.process,
            family: self.family.map(|family| family.parse()).transpose().ok()?,
            description: crate::FreeText(&self.description).to_line(),
        })
    }
}

impl internal::ClaimVolumeRequest {
    /// Builds the protobuf request for `claim`, which asks the metadata service to let a VM or tool use `volume`.
    pub fn of(volume: Option<admin::VolumeSelector>, claim: Claim, terms: ClaimTerms) -> internal::ClaimVolumeRequest {
        internal::ClaimVolumeRequest {
            volume,
            number: claim.number.0,
            client_id: claim.run.0.to_vec(),
            guest: Some(claim.guest.into()),
            want: claim.kind as u32,
            turn: claim.turn.0,
            holds: claim.holds,
            known_since: claim.known_since.0,
            rings: claim.rings.map(|rings| rings.0.to_vec()),
            may_wait: claim.may_wait,
            forced: terms.is_forced,
            incoming: terms.is_incoming,
            tcp: terms.is_tcp,
            connecting: terms.is_connecting,
        }
    }

    /// Returns the circumstances of the claim.
    pub fn terms(&self) -> ClaimTerms {
        ClaimTerms {
            is_forced: self.forced,
            is_incoming: self.incoming,
            is_tcp: self.tcp,
            is_connecting: self.connecting,
        }
    }

    /// Converts this protobuf request to a `Claim`, a request to let a VM or tool use a volume. `None` if a field is
    /// missing or invalid.
    pub fn to_claim(self) -> Option<Claim> {
        Some(Claim {
            run: ClientId(self.client_id.try_into().ok()?),
            number: ClaimNumber(self.number),
            guest: self.guest?.to_guest()?,
            kind: ClaimKind::from_number(self.want)?,
            turn: GuestTurn(self.turn),
            holds: self.holds,
            known_since: ClaimNumber(self.known_since),
            rings: self.rings.map(TryInto::try_into).transpose().ok()?.map(RingPosition),
            may_wait: self.may_wait,
        })
    }
}

impl From<Ruling> for internal::ClaimVolumeResponse {
    fn from(ruling: Ruling) -> internal::ClaimVolumeResponse {
        let (verdict, message) = match ruling.verdict {
            Verdict::Granted => ("granted", String::new()),
            Verdict::ReadAlongside => ("beside", String::new()),
            Verdict::Following => ("following", String::new()),
            Verdict::Busy(reason) => ("busy", reason),
            Verdict::Contested => ("contested", String::new()),
            Verdict::Lost(reason) => (Code::LostDisk.as_str(), reason),
            Verdict::NotGranted => ("nothing", String::new()),
        };
        internal::ClaimVolumeResponse {
            verdict: verdict.to_string(),
            message,
            turn: ruling.turn.0,
            held: ruling.held.map(Generation::get),
            shared: ruling.is_shared,
            vacant: ruling.is_vacant,
        }
    }
}

impl internal::ClaimVolumeResponse {
    /// Converts this protobuf response to a `Ruling`, the metadata service's decision on whether a VM or tool may use a
    /// volume. `None` if the verdict is unknown to this version.
    pub fn to_ruling(self) -> Option<Ruling> {
        Some(Ruling {
            verdict: match self.verdict.as_str() {
                "granted" => Verdict::Granted,
                "beside" => Verdict::ReadAlongside,
                "following" => Verdict::Following,
                "busy" => Verdict::Busy(self.message),
                "contested" => Verdict::Contested,
                "nothing" => Verdict::NotGranted,
                code if code == Code::LostDisk.as_str() => Verdict::Lost(self.message),
                _ => return None,
            },
            turn: GuestTurn(self.turn),
            held: self.held.and_then(Generation::new),
            is_shared: self.shared,
            is_vacant: self.vacant,
        })
    }
}
