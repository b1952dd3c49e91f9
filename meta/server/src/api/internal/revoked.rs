//! Sends the signed list of revoked keys to the devices, and restores it from them after a metadata recovery (rule M9).

use std::collections::BTreeSet;

use cairn_api::internal::{GetRevokedRequest, GetRevokedResponse, RevokedList};
use cairn_meta::convert::{invalid, revoked_list};
use cairn_meta::state::command::RestoreRevoked;
use cairn_proto::revoked::{self, PAGE_KEYS_MAX, PAGES_PER_CALL_MAX};
use tonic::Status;

use crate::api::call::{Call, refusal_status};

pub(super) async fn get_revoked(call: Call, request: GetRevokedRequest) -> Result<GetRevokedResponse, Status> {
    let read = call.read(move |cluster, _| {
        let all = cluster.state.revoked();
        let start = all.len().min(request.first_page as usize * PAGE_KEYS_MAX);
        let end = all.len().min(start + PAGES_PER_CALL_MAX * PAGE_KEYS_MAX);
        Ok((
            RevokedList {
                keys: end as u32,
                ..revoked_list(cluster.state)
            },
            all[start..end].to_vec(),
        ))
    });
    let (list, keys) = read.await?;
    let authority = call.calls.authority();
    let pages = keys
        .chunks(PAGE_KEYS_MAX)
        .map(|keys| revoked::sign(keys, authority.root(), authority.cluster()));
    Ok(GetRevokedResponse {
        list: Some(list),
        pages: pages.collect(),
    })
}

/// Revokes again, after a metadata recovery, the keys in `pages`, which are parts of the revocation list that a device
/// has stored. Ignores pages that the cluster's root key has not signed.
pub(super) async fn restore_revoked(call: &Call, pages: &[Vec<u8>]) -> Result<(), Status> {
    if pages.len() > PAGES_PER_CALL_MAX {
        return Err(refusal_status(invalid(format!(
            "a report may contain at most {PAGES_PER_CALL_MAX} pages of revoked keys"
        ))));
    }
    let own = call.calls.identity();
    let roots = own.roots();
    let known = own.revoked();
    let mut keys = BTreeSet::from_iter(
        pages
            .iter()
            .flat_map(|page| revoked::keys_on(page, &roots, own.cluster())),
    );
    keys.retain(|key| !known.contains(key));
    if keys.is_empty() {
        return Ok(());
    }
    call.propose(|_, _| Ok(RestoreRevoked { keys }.into()), |_, _| ()).await
}
