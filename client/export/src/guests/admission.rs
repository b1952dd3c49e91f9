//! Refuses a new guest while it is still connecting, if a living guest has its volume (rule D10). The hypervisor then
//! fails to start, with a message, and does not run a VM whose disk returns errors.
//!
//! The check only predicts a verdict. The guest's claim decides, so a guest is admitted whenever the check is unsure.

use std::net::IpAddr;

use cairn_client::core::api::{MetaError, VolumeDescription};
use cairn_client::driver::QemuProcess;
use cairn_client::frontend::Context;
use cairn_proto::guests::{ClaimTerms, Guest, Verdict};
use cairn_proto::ids::{Family, GuestName};
use cairn_proto::time::Time;

use crate::limits::CONNECT_CHECK_TIMEOUT;

/// The facts about the peer of a connection that affect its claims, apart from its name.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GuestOrigin {
    pub(crate) terms: ClaimTerms,
    /// Whether the peer is a QEMU process that runs a VM, as opposed to a tool.
    pub(crate) is_vm: bool,
}

impl GuestOrigin {
    /// Inspects the `process` at the other end of a Unix socket, and sets the family of its `guest`.
    pub(crate) fn of_process(guest: &mut Guest, process: Option<u32>) -> GuestOrigin {
        let qemu = process.and_then(QemuProcess::inspect);
        guest.family = qemu.and_then(|qemu| qemu.family);
        let terms = ClaimTerms {
            is_incoming: qemu.is_some_and(|qemu| qemu.is_incoming),
            ..ClaimTerms::default()
        };
        GuestOrigin {
            terms,
            is_vm: qemu.is_some(),
        }
    }

    /// Describes a TCP peer. If `guest` has no name, its family is set so that it differs from the guests at other
    /// addresses.
    pub(crate) fn of_address(guest: &mut Guest, address: IpAddr) -> GuestOrigin {
        guest.family = (guest.name == GuestName::NONE).then(|| Family::of_address(address));
        let terms = ClaimTerms {
            is_tcp: true,
            ..ClaimTerms::default()
        };
        GuestOrigin { terms, is_vm: false }
    }
}

/// The state of one connection's check.
#[derive(Default)]
pub(crate) struct ConnectCheck {
    /// The volume for which a response is outstanding.
    volume: Option<Box<VolumeDescription>>,
    deadline: Option<Time>,
}

/// The result of a [`ConnectCheck`].
pub(crate) enum CheckOutcome {
    Admitted {
        volume: Box<VolumeDescription>,
        /// Whether the guest is the target of a live migration of the volume's guest (D11).
        is_follower: bool,
    },
    /// The leader does not know yet whether the volume's guest is alive. The connection must look the volume up again.
    Undecided,
    /// A living guest has the volume. The message names it, and says how to evict it.
    Refused(String),
}

impl ConnectCheck {
    /// Returns whether `guest` may have to be refused, so that a check is worth a request.
    pub(crate) fn is_needed(volume: &VolumeDescription, guest: &Guest) -> bool {
        volume.guest.as_ref().is_none_or(|owner| owner.name != guest.name)
    }

    /// Sends the request. The connection must pass the resulting `Event::Admission` to [`finish`](Self::finish).
    pub(crate) fn start(
        &mut self,
        cx: &mut Context<'_>,
        volume: Box<VolumeDescription>,
        guest: &Guest,
        terms: ClaimTerms,
    ) {
        self.deadline.get_or_insert(cx.now() + CONNECT_CHECK_TIMEOUT);
        cx.check_admission(&volume, guest.clone(), terms);
        self.volume = Some(volume);
    }

    pub(crate) fn finish(&mut self, now: Time, verdict: Result<Verdict, MetaError>) -> CheckOutcome {
        let volume = self.volume.take().expect("a verdict follows a request");
        if matches!(verdict, Ok(Verdict::Contested)) && self.deadline.is_some_and(|deadline| now < deadline) {
            return CheckOutcome::Undecided;
        }
        self.deadline = None;
        match verdict {
            Ok(Verdict::Busy(message)) => CheckOutcome::Refused(message),
            verdict => CheckOutcome::Admitted {
                volume,
                is_follower: verdict == Ok(Verdict::Following),
            },
        }
    }
}
