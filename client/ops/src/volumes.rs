//! Finding and changing volumes.

use cairn_api::v1::{
    volume_selector, {self},
};
use cairn_api::{ClientError, Code, MetaClient};
use cairn_proto::units::ByteSize;

use crate::limits::{IN_USE_PATIENCE, POLL_INTERVAL};
use crate::{Failure, Kind};

/// The key-encryption key of a volume unless told otherwise.
pub const DEFAULT_KEK: &str = "default";

/// A volume by its name.
pub fn by_name(name: &str) -> Option<v1::VolumeSelector> {
    Some(v1::VolumeSelector {
        by: Some(volume_selector::By::Name(name.to_string())),
    })
}

/// A volume by its id.
pub fn by_id(id: u64) -> Option<v1::VolumeSelector> {
    Some(v1::VolumeSelector {
        by: Some(volume_selector::By::Id(id)),
    })
}

/// The volume of this name. `verb` completes "can't … volume" in the failure.
pub async fn look_up(meta: &MetaClient, verb: &str, name: &str) -> Result<v1::Volume, Failure> {
    let answer = meta.get_volume(by_name_request(name)).await;
    match answer.map_err(|error| failed(meta, format!("{verb} volume `{name}`"), &error)) {
        Err(failure) if failure.kind == Kind::NotFound && name.contains('@') => {
            Err(failure.hint("A name with `@` is a snapshot: see `cairn snapshot --help`."))
        }
        answer => present(answer?.volume),
    }
}

/// As [`look_up`], but a missing volume is no failure.
pub async fn look_up_if_there(meta: &MetaClient, verb: &str, name: &str) -> Result<Option<v1::Volume>, Failure> {
    match look_up(meta, verb, name).await {
        Err(failure) if failure.kind == Kind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// The failure of a command that finds the name of its new volume taken.
pub fn name_taken(name: &str) -> Failure {
    let words = format!("there is a volume `{name}` already: choose another name");
    Failure::new(Kind::Exists, words)
}

/// The value of a label.
pub fn label_of<'a>(volume: &'a v1::Volume, key: &str) -> Option<&'a str> {
    let label = volume.labels.iter().find(|label| label.key == key);
    label.map(|label| label.value.as_str())
}

/// The volume of an answer, which always has one.
pub fn present(volume: Option<v1::Volume>) -> Result<v1::Volume, Failure> {
    volume.ok_or_else(|| Failure::failed("the metadata server's answer lacks the volume: is it of another version?"))
}

/// What is asked of meta to create a volume.
pub fn create_request(name: &str, size: ByteSize, copies: u32) -> v1::CreateVolumeRequest {
    v1::CreateVolumeRequest {
        name: name.to_string(),
        tenant: String::new(),
        size_bytes: size.0,
        replicas: copies,
        write_quorum: 0,
        min_copies_one: false,
        kek: None,
        spread: v1::Spread::Host as i32,
        shared: false,
    }
}

/// What is asked of meta to look at a volume.
pub fn by_name_request(name: &str) -> v1::GetVolumeRequest {
    v1::GetVolumeRequest { volume: by_name(name) }
}

/// The volume that has the name of a request, if it is what the request would make.
pub async fn look_up_same(meta: &MetaClient, wanted: &v1::CreateVolumeRequest) -> Result<v1::Volume, Failure> {
    let has = look_up(meta, "create", &wanted.name).await?;
    let size = |bytes| format!("{} ({bytes} bytes)", ByteSize(bytes));
    let or_none = |text: Option<&String>| text.filter(|it| !it.is_empty()).map_or("none".into(), String::clone);
    let quorum = if wanted.write_quorum == 0 {
        wanted.replicas / 2 + 1
    } else {
        wanted.write_quorum
    };
    let tenant = if wanted.tenant.is_empty() {
        &has.tenant
    } else {
        &wanted.tenant
    };
    let spread = |it: v1::Spread| format!("{it:?}").to_lowercase();
    let facts = [
        ("size", [has.size_bytes, wanted.size_bytes].map(size)),
        ("--copies", [has.replicas, wanted.replicas].map(|it| it.to_string())),
        ("--write-quorum", [has.write_quorum, quorum].map(|it| it.to_string())),
        (
            "--allow-single-copy",
            [has.min_copies_one, wanted.min_copies_one].map(|it| it.to_string()),
        ),
        ("--shared", [has.shared, wanted.shared].map(|it| it.to_string())),
        ("--spread", [has.spread(), wanted.spread()].map(spread)),
        ("--tenant", [Some(&has.tenant), Some(tenant)].map(or_none)),
        (
            "key",
            [has.key.as_ref().map(|key| &key.kek), wanted.kek.as_ref()].map(or_none),
        ),
    ];
    let differing = facts.iter().filter(|(_, [has, wanted])| has != wanted);
    let differing = Vec::from_iter(differing.map(|(what, [has, wanted])| format!("{what} is {has}, not {wanted}")));
    if differing.is_empty() {
        return Ok(has);
    }
    let words = format!(
        "there is a volume `{}` already, and it differs: {}",
        has.name,
        differing.join("; ")
    );
    Err(Failure::new(Kind::Exists, words).hint("Choose another name, or ask for what it is."))
}

/// Changes a volume, and waits a moment if it is in use.
pub async fn update(meta: &MetaClient, name: &str, request: v1::UpdateVolumeRequest) -> Result<v1::Volume, Failure> {
    let answer = patiently(async || meta.update_volume(request.clone()).await).await;
    answer.map_err(|error| failed(meta, format!("change volume `{name}`"), &error))
}

/// Repeats a call for a moment while the volume is in use: its guest's goodbye may be on the way.
pub async fn patiently<T>(call: impl AsyncFn() -> Result<T, ClientError>) -> Result<T, ClientError> {
    let began = std::time::Instant::now();
    loop {
        match call().await {
            Err(error)
                if matches!(error.code, Code::VolumeAttached | Code::SnapshotInUse)
                    && began.elapsed() < IN_USE_PATIENCE => {}
            answer => return answer,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The failure of a call. `doing` completes "can't …".
pub fn failed(meta: &MetaClient, doing: String, error: &ClientError) -> Failure {
    Failure::of_meta(&doing, &meta.endpoints(), error)
}
