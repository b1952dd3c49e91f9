//! Access to the oldest version of each object in a versioned bucket. Cairn never reuses an object name, so the oldest
//! version is the authentic one (BK3, BK15).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use cairn_backup::{Error, ErrorKind, Listing, Object, ObjectStore, Result, async_trait};
use http::Method;
use serde::{Deserialize, Deserializer};

use super::Bucket;
use crate::limits::{FOLDERS_MAX, KNOWN_VERSIONS_MAX, PAGES_MAX};
use crate::link::Transfer;

/// A read-only view of a versioned bucket, as if nothing in it had ever been overwritten or deleted.
pub(super) struct OldestVersions {
    bucket: Bucket,
    /// Cache of oldest version ids, by object name.
    cache: Mutex<BTreeMap<String, String>>,
}

impl OldestVersions {
    pub(super) fn new(bucket: Bucket) -> OldestVersions {
        OldestVersions {
            bucket,
            cache: Mutex::default(),
        }
    }

    fn cache(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn version_of(&self, name: &str) -> Result<Option<String>> {
        if let Some(id) = self.cache().get(name) {
            return Ok(Some(id.clone()));
        }
        let found = self.bucket.oldest_version(name).await?;
        let mut known = self.cache();
        if known.len() >= KNOWN_VERSIONS_MAX {
            known.clear();
        }
        known.extend(found.clone().map(|id| (name.to_string(), id)));
        Ok(found)
    }
}

#[async_trait]
impl ObjectStore for OldestVersions {
    async fn put(&self, _: &str, _: Bytes) -> Result<()> {
        Err(read_only())
    }

    async fn get(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        match self.version_of(name).await? {
            None => Ok(None),
            version => self.bucket.get_version(name, version, range).await,
        }
    }

    async fn list(&self, prefix: &str, after: Option<&str>) -> Result<Listing> {
        let (versions, more) = self.bucket.oldest(prefix, after).await?;
        let object = |(name, it): (String, Version)| Object {
            name,
            length: it.size,
            modified_unix_ms: it.last_modified,
        };
        Ok(Listing {
            objects: versions.into_iter().map(object).collect(),
            more,
        })
    }

    async fn folders(&self) -> Result<Vec<String>> {
        let mut page = Page::default();
        let mut folders = BTreeSet::new();
        for _ in 0..PAGES_MAX {
            page = self.bucket.next_versions("", "/", &page).await?;
            let names = page
                .common_prefixes
                .iter()
                .filter_map(|it| self.bucket.name(&it.prefix));
            folders.extend(names.map(|name| name.trim_end_matches('/').to_string()));
            if !page.is_truncated {
                return Ok(Vec::from_iter(folders));
            } else if folders.len() > FOLDERS_MAX {
                break;
            }
        }
        Err(self.bucket.unsuitable("never ends (too many pages)"))
    }

    async fn delete(&self, _: &str) -> Result<()> {
        Err(read_only())
    }
}

fn read_only() -> Error {
    Error::new(ErrorKind::Refused, "a past state of a backup store is read-only")
}

impl Bucket {
    pub(super) async fn lists_versions(&self) -> Result<bool> {
        let query = [("versions", ""), ("max-keys", "1"), ("prefix", &self.address.prefix)];
        let attempt = || async {
            match self.send_signed(Method::GET, "", &query, "").await {
                Err(fault) if fault.has_code("NotImplemented") => Ok(false),
                result => result.map(|_| true),
            }
        };
        self.request("list object versions", Transfer::None, attempt).await
    }

    /// Returns the id of an object's oldest version, or `None` if it has no version.
    pub(super) async fn oldest_version(&self, name: &str) -> Result<Option<String>> {
        let (mut versions, _) = self.oldest(name, None).await?;
        Ok(versions.remove(name).map(|version| version.id))
    }

    /// Lists the oldest version of each of the next objects under `prefix` after `after`. Also returns whether more
    /// objects follow.
    async fn oldest(&self, prefix: &str, after: Option<&str>) -> Result<(BTreeMap<String, Version>, bool)> {
        let mut page = Page {
            next_key_marker: after.map(|name| self.key(name)).unwrap_or_default(),
            ..Page::default()
        };
        let mut oldest = BTreeMap::<String, Version>::new();
        for _ in 0..PAGES_MAX {
            page = self.next_versions(prefix, "", &page).await?;
            for version in page.version.drain(..) {
                // The server lists the newest version first, which breaks ties between versions from the same second.
                if let Some(name) = self.name(&version.key).filter(|name| Some(*name) > after)
                    && oldest
                        .get(name)
                        .is_none_or(|it| it.last_modified >= version.last_modified)
                {
                    oldest.insert(name.to_string(), version);
                }
            }
            if !page.is_truncated {
                return Ok((oldest, false));
            }
            // The last name may have older versions on the next page.
            if oldest.len() > 1 {
                oldest.pop_last();
                return Ok((oldest, true));
            }
        }
        Err(self.unsuitable("never ends (too many pages)"))
    }

    async fn next_versions(&self, prefix: &str, delimiter: &str, last: &Page) -> Result<Page> {
        let prefix = self.key(prefix);
        let mut query = vec![
            // Without URL encoding, an object name chosen by an attacker could break the XML.
            ("encoding-type", "url"),
            ("prefix", &prefix),
            ("delimiter", delimiter),
            ("key-marker", &last.next_key_marker),
            ("version-id-marker", &last.next_version_id_marker),
        ];
        query.retain(|(_, value)| !value.is_empty());
        query.push(("versions", ""));
        let attempt = || async {
            Ok(quick_xml::de::from_reader(
                &*self.send_signed(Method::GET, "", &query, "").await?,
            )?)
        };
        self.request("list object versions", Transfer::None, attempt).await
    }
}

/// A response to `ListObjectVersions`, without its delete markers.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    is_truncated: bool,
    #[serde(default, deserialize_with = "decoded")]
    next_key_marker: String,
    #[serde(default)]
    next_version_id_marker: String,
    #[serde(default)]
    version: Vec<Version>,
    #[serde(default)]
    common_prefixes: Vec<Folder>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Version {
    #[serde(deserialize_with = "decoded")]
    key: String,
    #[serde(rename = "VersionId")]
    id: String,
    #[serde(deserialize_with = "unix_ms")]
    last_modified: u64,
    size: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Folder {
    #[serde(deserialize_with = "decoded")]
    prefix: String,
}

fn decoded<'de, D: Deserializer<'de>>(deserializer: D) -> std::result::Result<String, D::Error> {
    let pair = format!("={}", String::deserialize(deserializer)?.replace('&', "%26"));
    Ok(url::form_urlencoded::parse(pair.as_bytes())
        .map(|(_, value)| value)
        .collect())
}

pub(super) fn unix_ms<'de, D: Deserializer<'de>>(deserializer: D) -> std::result::Result<u64, D::Error> {
    let time = humantime::parse_rfc3339(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)?;
    Ok(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64)
}
