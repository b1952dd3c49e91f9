//! The checks of `cairn doctor` for the network paths from this host to all metadata servers and nodes, and back.

use cairn_api::internal::{CheckHostRequest, PathFault, PathTarget};
use cairn_api::{MetaClient, ProblemCode};
use cairn_ops::Failure;
use tokio::task::JoinSet;

use super::checks::{Report, failed_check};
use super::cluster::failed;
use crate::limits::{PATH_ATTEMPTS, PATH_CHECKS_AT_ONCE};
use crate::output::count;

/// Tests the path to each server that is up, and shows what other hosts report about their paths to `own_subjects`:
/// the name of this host's node and the id of its metadata server.
pub(super) async fn check(meta: &MetaClient, own_subjects: &[String], report: &mut Report) -> Result<(), Failure> {
    let request = CheckHostRequest {
        wants_paths: true,
        ..Default::default()
    };
    let targets = meta.check_host(request).await.map_err(failed(meta))?.paths;
    let mut results = Vec::new();
    for batch in targets.chunks(PATH_CHECKS_AT_ONCE) {
        let checks = batch
            .iter()
            .map(|target| check_repeatedly(meta.clone(), target.clone()));
        results.extend(JoinSet::from_iter(checks).join_all().await);
    }
    results.sort_by(|(one, _), (other, _)| one.name.cmp(&other.name));
    let working = results.iter().filter(|(_, fault)| fault.is_none()).count() as u64;
    if working > 0 {
        let servers = count(working, "server");
        report.add(
            "path",
            Ok(format!("this host reaches {servers}, with TLS and large packets")),
        );
    }
    for (target, fault) in results {
        if let Some(fault) = fault {
            let address = target.addresses.join(", ");
            let message = format!(
                "this host can't reach {} at {address}: {}",
                target.name,
                fault.symptom()
            );
            report.add("path", failed_check(message, format!("{}.", fault.advice())));
        }
    }
    let status = meta.status().await.map_err(failed(meta))?;
    for problem in status.problems {
        if problem.code == ProblemCode::PathFailing.as_str() && own_subjects.contains(&problem.subject) {
            report.add(
                "path",
                failed_check(problem.message, "Also run `cairn doctor` at the other end."),
            );
        }
    }
    Ok(())
}

/// Checks a path several times, so that a lossy one is noticed. A single failure may be bad luck, and does not count.
async fn check_repeatedly(meta: MetaClient, target: PathTarget) -> (PathTarget, Option<PathFault>) {
    let mut first_fault = None;
    let mut has_worked = false;
    for _ in 0..PATH_ATTEMPTS {
        match (meta.check_path(&target).await, first_fault) {
            (Ok(()), _) => has_worked = true,
            (Err(fault), None) => first_fault = Some(fault),
            (Err(_), Some(_)) if has_worked => return (target, Some(PathFault::Flapping)),
            (Err(fault), Some(first)) => return (target, Some(fault.max(first))),
        }
    }
    (target, None)
}
