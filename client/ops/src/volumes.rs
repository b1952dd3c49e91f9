//! Helpers that look up and update volumes, and build creation requests, through the admin API.

use cairn_api::admin::VolumeSelector;
use cairn_api::{ClientError, Code, MetaClient, admin};
use cairn_proto::units::ByteSize;

use crate::limits::{IN_USE_TIMEOUT, POLL_INTERVAL};
use crate::{Failure, FailureKind};

/// Name of the key-encryption key used when the user specifies none.
pub const DEFAULT_KEK: &str = "default";

/// Fetches the volume called `name`. `verb` is used in the error message: "can't VERB volume …".
pub async fn look_up(meta: &MetaClient, verb: &str, name: &str) -> Result<admin::Volume, Failure> {
    let response = meta.get_volume(VolumeSelector::name(name).into()).await;
    match response.map_err(|error| failed(meta, format!("{verb} volume `{name}`"), &error)) {
        Err(failure) if failure.kind == FailureKind::NotFound && name.contains('@') => {
            Err(failure.hint("A name that contains `@` refers to a snapshot: see `cairn snapshot --help`."))
        }
        response => response,
    }
}

/// Like [`look_up`], but returns `None` if the volume does not exist.
pub async fn look_up_optional(meta: &MetaClient, verb: &str, name: &str) -> Result<Option<admin::Volume>, Failure> {
    match look_up(meta, verb, name).await {
        Err(failure) if failure.kind == FailureKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// Returns the error for a new volume whose name is already in use.
pub fn name_taken(name: &str) -> Failure {
    let message = format!("volume `{name}` already exists: choose another name");
    Failure::new(FailureKind::Exists, message)
}

/// Returns the full name that a new volume will get: qualified with `tenant`, or else with the credential's tenant if
/// it has exactly one.
pub fn new_name(meta: &MetaClient, tenant: Option<&str>, name: &str) -> String {
    let key = meta.identity().key();
    let only = match &key.claims.tenants[..] {
        [only] => only.as_str(),
        _ => "",
    };
    cairn_api::names::full_name(tenant.unwrap_or(only), name)
}

/// Returns the value of the volume's label `key`, if it is set.
pub(crate) fn label_of<'a>(volume: &'a admin::Volume, key: &str) -> Option<&'a str> {
    volume.labels.get(key).map(String::as_str)
}

/// Builds a request to create a volume with `replicas` replicas on distinct hosts.
pub fn create_request(name: &str, size: ByteSize, replicas: u32) -> admin::CreateVolumeRequest {
    admin::CreateVolumeRequest {
        name: name.to_string(),
        size_bytes: size.0,
        replicas,
        failure_domain: admin::FailureDomain::Host.into(),
        ..Default::default()
    }
}

/// Sets `profile` (the name of a stored set of volume settings) in `request`, if one is given. Clears the request's
/// replica count, write quorum and failure domain, which the profile then determines.
pub fn with_profile(mut request: admin::CreateVolumeRequest, profile: Option<&str>) -> admin::CreateVolumeRequest {
    if let Some(profile) = profile {
        (
            request.profile,
            request.replicas,
            request.write_quorum,
            request.failure_domain,
        ) = (profile.into(), 0, 0, 0);
    }
    request
}

/// Returns the existing volume that has the name in `wanted`. Fails if its settings differ from those requested.
pub async fn look_up_same(meta: &MetaClient, wanted: &admin::CreateVolumeRequest) -> Result<admin::Volume, Failure> {
    let has = look_up(meta, "create", &wanted.name).await?;
    let size = |bytes| format!("{} ({bytes} bytes)", ByteSize(bytes));
    let or_none = |text: &str| if text.is_empty() { "none" } else { text }.to_string();
    let quorum = if wanted.write_quorum == 0 {
        wanted.replicas / 2 + 1
    } else {
        wanted.write_quorum
    };
    let tenant = if wanted.tenant.is_empty() {
        has.tenant()
    } else {
        &wanted.tenant
    };
    let spread = |it: admin::FailureDomain| format!("{it:?}").to_lowercase();
    let on_full = |it: admin::OnFull| format!("{it:?}").to_lowercase();
    let wanted_on_full = match wanted.on_full() {
        admin::OnFull::Unspecified => has.on_full(),
        value => value,
    };
    let compression = |it: admin::Compression| format!("{it:?}").to_lowercase();
    let wanted_compression = match wanted.compression() {
        admin::Compression::Unspecified => has.compression(),
        value => value,
    };
    let facts = [
        ("size", [has.size_bytes, wanted.size_bytes].map(size)),
        ("--replicas", [has.replicas, wanted.replicas].map(|it| it.to_string())),
        ("--write-quorum", [has.write_quorum, quorum].map(|it| it.to_string())),
        (
            "--allow-single-replica",
            [has.allow_single_replica, wanted.allow_single_replica].map(|it| it.to_string()),
        ),
        ("--on-full", [has.on_full(), wanted_on_full].map(on_full)),
        (
            "--compression",
            [has.compression(), wanted_compression].map(compression),
        ),
        ("--shared", [has.shared, wanted.shared].map(|it| it.to_string())),
        (
            "--failure-domain",
            [has.failure_domain(), wanted.failure_domain()].map(spread),
        ),
        ("--profile", [has.profile(), &wanted.profile].map(or_none)),
        (
            "--serial",
            [&has.serial, wanted.serial.as_ref().unwrap_or(&has.serial)].map(String::clone),
        ),
        ("--tenant", [has.tenant(), tenant].map(or_none)),
        (
            "key",
            [has.key.as_ref().map_or("", |key| &key.kek), wanted.kek()].map(or_none),
        ),
    ];
    let is_requested =
        |what| wanted.profile.is_empty() || !["--replicas", "--write-quorum", "--failure-domain"].contains(what);
    let differing = facts
        .iter()
        .filter(|(what, [has, wanted])| has != wanted && is_requested(what));
    let differing = Vec::from_iter(differing.map(|(what, [has, wanted])| format!("{what} is {has}, not {wanted}")));
    if differing.is_empty() {
        return Ok(has);
    }
    let message = format!(
        "volume `{}` already exists with different settings: {}",
        has.name,
        differing.join("; ")
    );
    Err(Failure::new(FailureKind::Exists, message)
        .hint("Choose another name, or specify the same settings as the existing volume."))
}

/// Updates a volume, retrying briefly while it is in use.
pub async fn update(
    meta: &MetaClient,
    name: &str,
    request: admin::UpdateVolumeRequest,
) -> Result<admin::Volume, Failure> {
    let response = retry_while_in_use(async || meta.update_volume(request.clone()).await).await;
    response.map_err(|error| failed(meta, format!("change volume `{name}`"), &error))
}

/// Retries `call` for up to `IN_USE_TIMEOUT` while the volume or snapshot is in use, because its user may just be
/// disconnecting.
pub async fn retry_while_in_use<T>(call: impl AsyncFn() -> Result<T, ClientError>) -> Result<T, ClientError> {
    let began = std::time::Instant::now();
    loop {
        match call().await {
            Err(error)
                if matches!(error.code, Code::VolumeAttached | Code::SnapshotInUse)
                    && began.elapsed() < IN_USE_TIMEOUT => {}
            response => return response,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Converts the error of a metadata request into a `Failure`. `doing` is used in the message: "can't DOING".
pub fn failed(meta: &MetaClient, doing: String, error: &ClientError) -> Failure {
    Failure::of_meta(&doing, &meta.endpoints(), error)
}
