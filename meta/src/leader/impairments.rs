//! Keeps the reports of services whose optional parts, such as the metrics port, do not work.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::Code;
use cairn_api::internal::{Impairment, ReportImpairmentsRequest, ReportImpairmentsResponse};
use cairn_api::limits::{IMPAIRMENT_INTERVAL_MAX, IMPAIRMENT_INTERVAL_MIN};
use cairn_proto::time::Time;
use cairn_trust::Role;

use crate::convert::{invalid, single_line};
use crate::leader::{ClusterView, Context, Leader};
use crate::limits::{IMPAIRMENT_BYTES_MAX, IMPAIRMENT_REPORTS_PER_SECOND, IMPAIRMENTS_MAX};
use crate::state::Refusal;
use crate::state::access::Access;

/// The latest report of each impaired process, by process name, with the time at which it expires. Only registered
/// processes can report, which bounds the size.
#[derive(Debug, Default)]
pub(crate) struct Impairments(BTreeMap<String, (Vec<Impairment>, Time)>);

impl Impairments {
    /// Iterates over the impaired processes and their impairments.
    pub(crate) fn current(&self, now: Time) -> impl Iterator<Item = (&String, &[Impairment])> {
        let current = self.0.iter().filter(move |(_, (_, expiry))| now < *expiry);
        current.map(|(process, (impairments, _))| (process, &impairments[..]))
    }
}

impl ClusterView<'_> {
    /// Returns the principal under which the node, export or mover `process` runs. `process` has the form `KIND/NAME`.
    pub fn principal_of_process(&self, process: &str) -> Option<&String> {
        match process.split_once('/')? {
            ("export", name) => Some(&self.state.exports.get(name)?.principal),
            ("mover", host) => self.leader.mover_principal(host),
            ("node", name) => {
                let id = self.state.lookup().nodes_by_name.of(name).next()?;
                Some(&self.state.nodes()[id].principal)
            }
            _ => None,
        }
    }

    /// Returns whether the caller may report on behalf of `process`. A metadata server calls as an operator.
    fn runs_process(&self, access: &Access, process: &str) -> bool {
        let is_member = || self.state.members().keys().any(|id| process == format!("meta/{id}"));
        self.principal_of_process(process) == Some(&access.name) || (access.roles.has(Role::Operator) && is_member())
    }
}

impl Leader {
    /// Records which optional parts of a process do not work. The response has the interval for repeating the report.
    ///
    /// # Errors
    /// This server is not the leader, the caller does not run that process, or the report is too large.
    pub fn handle_impairments(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        request: ReportImpairmentsRequest,
    ) -> Result<ReportImpairmentsResponse, Refusal> {
        cx.check_leader()?;
        if request.impairments.len() > IMPAIRMENTS_MAX {
            return Err(invalid(format!(
                "at most {IMPAIRMENTS_MAX} impairments can be reported"
            )));
        }
        if !self.view(cx).runs_process(access, &request.process) {
            let message = "no process of this name is registered with this credential";
            return Err(Refusal::new(Code::InvalidArgument, message));
        }
        let reports = &mut self.term.impairments.0;
        if reports.remove(&request.process).is_none() {
            reports.retain(|_, (_, expiry)| cx.now < *expiry);
        }
        let interval = Duration::from_secs(reports.len() as u64) / IMPAIRMENT_REPORTS_PER_SECOND;
        let interval = interval.clamp(IMPAIRMENT_INTERVAL_MIN, IMPAIRMENT_INTERVAL_MAX);
        let bounded = Vec::from_iter(request.impairments.iter().map(|it| Impairment {
            message: single_line(&it.message, IMPAIRMENT_BYTES_MAX),
            has_fallback: it.has_fallback,
        }));
        if !bounded.is_empty() {
            // Several reports may be late or lost before the problem disappears.
            reports.insert(request.process, (bounded, cx.now + interval * 5));
        }
        Ok(ReportImpairmentsResponse {
            interval_ms: interval.as_millis() as u32,
        })
    }
}
