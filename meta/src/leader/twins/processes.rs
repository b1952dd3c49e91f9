//! Screens the messages of exports, movers and metadata servers, each of which claims one identity.

use cairn_api::internal::PollJobsRequest;

use super::{Claim, Incumbent, Sender, identity_of, undecided};
use crate::convert::single_line;
use crate::leader::{Context, Leader, MemberInfo};
use crate::limits::{TEXT_BYTES_MAX, TWINS_MAX};
use crate::state::Refusal;
use crate::state::access::Access;
use crate::state::cluster::exports::Export;
use crate::state::cluster::twins::{Claimant, IdentityKind};

/// Returns the claim of an export or a mover. These advertise no address, so only their instance ids differ.
fn claim_by_name(kind: IdentityKind, noun: &str, name: &str, principal: &str, sender: &Sender) -> Claim {
    Claim {
        claimant: Claimant {
            kind,
            subject: name.to_string(),
            principal: principal.to_string(),
            location: String::new(),
            instance_id: sender.instance_id,
        },
        run: 0,
        title: format!("the {noun} name `{name}`"),
        description: sender.describe(format!("the {noun} with instance id {:016x}", sender.instance_id)),
        commit: Default::default(),
        is_behind: false,
        is_stale: false,
        may_record: true,
    }
}

fn member_claim(id: u64, info: &MemberInfo, may_record: bool) -> Claim {
    let location = single_line(&info.address, TEXT_BYTES_MAX);
    Claim {
        description: describe_member(&location, &info.program.host),
        claimant: Claimant {
            kind: IdentityKind::Member,
            subject: id.to_string(),
            principal: String::new(),
            location,
            instance_id: info.instance_id,
        },
        run: 0,
        title: format!("the id of metadata server {id}"),
        commit: Default::default(),
        is_behind: false,
        is_stale: false,
        may_record,
    }
}

fn describe_member(address: &str, host: &str) -> String {
    match host {
        "" => format!("the server at {address}"),
        host => format!("the server at {address} on host `{host}`"),
    }
}

impl Leader {
    /// Checks that the sender of a report may have the name of `export` (rules W1 and W4). Call it before
    /// [`handle_export_report`](Self::handle_export_report).
    ///
    /// # Errors
    /// This server is not the leader, an export on another host has the name (`Duplicate`), or one may still have it
    /// (`Busy`).
    pub fn screen_export(&mut self, cx: &Context<'_>, sender: &Sender, export: &Export) -> Result<(), Refusal> {
        cx.check_leader()?;
        let Some(name) = cx.state.name_of_export(export) else {
            return Ok(());
        };
        let claim = claim_by_name(IdentityKind::Export, "export", name, &export.principal, sender);
        if cx.state.export(name)?.ids != export.ids {
            return self.judge_by_name(cx, &claim);
        }
        self.term.twins.admit(claim, cx.now);
        Ok(())
    }

    /// Handles a report whose `export` has just been committed, and returns the export's name. The sender becomes the
    /// incumbent at once, or a twin could take the name before the next report.
    pub fn handle_export_registration(&mut self, cx: &Context<'_>, sender: &Sender, export: &Export) -> Option<String> {
        let name = self.handle_export_report(cx, export, false)?;
        if cx.state.export(&name).is_ok_and(|known| known.ids == export.ids) {
            let claim = claim_by_name(IdentityKind::Export, "export", &name, &export.principal, sender);
            self.term.twins.admit(claim, cx.now);
        }
        Some(name)
    }

    /// Checks that the sender of `report` may have its mover name (rules W1 and W4). Call it before
    /// [`handle_mover_report`](Self::handle_mover_report).
    ///
    /// # Errors
    /// This server is not the leader, a mover on another host has the name (`Duplicate`), or one may still have it
    /// (`Busy`).
    pub fn screen_mover(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        sender: &Sender,
        report: &PollJobsRequest,
    ) -> Result<(), Refusal> {
        cx.check_leader()?;
        if report.leaving {
            return Ok(());
        }
        let name = single_line(&report.host, TEXT_BYTES_MAX);
        let claim = claim_by_name(IdentityKind::Mover, "mover", &name, &access.name, sender);
        self.judge_by_name(cx, &claim)?;
        // The caller chooses the name, so the number of names needs a bound.
        let first = (IdentityKind::Mover, String::new(), String::new());
        let incumbents = &self.term.twins.incumbents;
        if incumbents.contains_key(&identity_of(&claim.claimant)) || incumbents.range(first..).count() < TWINS_MAX {
            self.term.twins.admit(claim, cx.now);
        }
        Ok(())
    }

    fn judge_by_name(&mut self, cx: &Context<'_>, claim: &Claim) -> Result<(), Refusal> {
        let known = self.term.twins.incumbents.get(&identity_of(&claim.claimant));
        let incumbent = known.cloned().unwrap_or_else(|| Incumbent {
            location: String::new(),
            instance_id: 0,
            run: 0,
            description: "the process that had it first".to_string(),
            last_seen: self.term.observations.leader_since,
        });
        self.judge(cx, claim, &incumbent).into_result()
    }

    /// Checks that a Raft message comes from the process that has the member id `from` (rules W1 and W2). Every server
    /// calls it before it records the sender or passes the message to Raft.
    ///
    /// # Errors
    /// The sender is a twin (`Duplicate`), or may be one (`Busy`). The message must be dropped.
    pub fn screen_member(&mut self, cx: &Context<'_>, from: u64, info: &MemberInfo) -> Result<(), Refusal> {
        let Some(member) = cx.state.members().get(&from) else {
            return Ok(());
        };
        let is_own_id = from == cx.status.id;
        let is_leader = cx.status.leader == cx.status.id;
        let seen = self.members.get(&from);
        let recorded = cx.state.upgrade.members.get(&from);
        let mut runs = seen.map(|it| &it.program).into_iter().chain(recorded);
        let is_accepted_run = !is_own_id && runs.any(|program| program.run == info.program.run);
        if is_accepted_run && cx.state.twins().iter().all(|it| it.kind != IdentityKind::Member) {
            return Ok(());
        }

        let claim = member_claim(from, info, is_leader);
        let is_elsewhere = claim.claimant.location != member.address;
        let is_known = self.term.twins.is_known(cx.state, &claim.claimant, is_elsewhere);
        // A server that has just started can't wait for incumbents: all servers may have new addresses.
        let is_first_contact = !is_own_id && seen.is_none() && cx.status.leader == 0;
        if !is_known && (is_accepted_run || is_first_contact) {
            return Ok(());
        }
        let mut incumbent = Incumbent {
            location: member.address.clone(),
            instance_id: 0,
            run: 0,
            description: describe_member(&member.address, recorded.map_or("", |it| it.host.as_str())),
            last_seen: self.term.observations.leader_since,
        };
        if is_own_id {
            // A server without a leader sends a message to its own recorded address, to reveal itself if it is a twin.
            if info.program.run == self.config.program.run {
                return Err(undecided(&claim, &incumbent));
            }
            incumbent.instance_id = !info.instance_id;
            incumbent.last_seen = cx.now;
        } else if let Some(seen) = seen.filter(|it| it.program.run != info.program.run) {
            incumbent.location.clone_from(&seen.address);
            incumbent.instance_id = seen.instance_id;
            incumbent.last_seen = match is_leader {
                true => seen.last_seen.max(incumbent.last_seen),
                false => seen.last_seen,
            };
        }
        // Followers get no messages from each other, so only the leader can see that a follower has stopped.
        if !is_known && is_elsewhere && ![0, from, cx.status.id].contains(&cx.status.leader) {
            return Err(undecided(&claim, &incumbent));
        }
        let result = self.judge(cx, &claim, &incumbent).into_result();
        match result {
            Ok(()) if is_own_id => Err(undecided(&claim, &incumbent)),
            _ => result,
        }
    }
}
