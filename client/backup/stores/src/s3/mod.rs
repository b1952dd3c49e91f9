//! An object store backed by an S3 bucket.

mod lock;
mod refusal;
mod secret;
mod transport;
mod versions;

use std::ops::Range;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use cairn_backup::{Error, ErrorKind, Listing, Object, ObjectStore, Result, async_trait};
use http::Method;
use md5::{Digest as _, Md5};
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsAuthorizer, Checksum};
use object_store::client::HttpService as _;
use object_store::list::{PaginatedListOptions, PaginatedListResult, PaginatedListStore as _};
use object_store::path::Path;
use object_store::{ClientOptions, GetOptions, ObjectMeta, ObjectStore as _, ObjectStoreExt as _, RetryConfig};

pub(crate) use self::lock::locked_until_unix_ms;
use self::transport::{AttemptError, Transport};
use self::versions::OldestVersions;

use crate::limits::{FOLDERS_MAX, PAGES_MAX};
use crate::link::{Link, Transfer};
use crate::settings::{Address, Settings};

/// Result of a single attempt of an S3 request.
type AttemptResult<T> = std::result::Result<T, AttemptError>;

#[derive(Clone)]
pub(crate) struct Bucket {
    address: Arc<Address>,
    settings: Arc<Settings>,
    link: Arc<Link>,
    transport: Transport,
    builder: AmazonS3Builder,
    client: AmazonS3,
}

impl Bucket {
    pub(crate) async fn connect(address: Address, settings: Arc<Settings>, link: Arc<Link>) -> Result<Bucket> {
        let transport = Transport::new(&address, settings.ca_file.as_deref())?;
        let builder = AmazonS3Builder::new()
            // With this style, `object_store` takes the endpoint as the bucket's URL and appends nothing to it.
            .with_virtual_hosted_style_request(true)
            .with_endpoint(&address.bucket_url)
            .with_region(&address.region)
            .with_bucket_name(&address.bucket)
            .with_credentials(secret::find(settings.secret_file.as_deref(), &address, &transport).await?)
            .with_http_connector(transport.clone())
            // AWS requires a checksum when object lock is used, and the signature needs SHA-256 anyway.
            .with_checksum_algorithm(Checksum::SHA256)
            .with_disable_bulk_delete(true)
            // `Link` does the retries, so that each attempt is signed again.
            .with_retry(RetryConfig {
                max_retries: 0,
                ..RetryConfig::default()
            });
        let client = builder
            .clone()
            .build()
            .map_err(|error| AttemptError::from(error).to_error(&settings.url, "open the bucket"))?;
        let bucket = Bucket {
            address: Arc::new(address),
            settings,
            link,
            transport,
            builder,
            client,
        };
        if bucket.settings.lock.is_some() {
            bucket.check_lock().await?;
        }
        Ok(bucket)
    }

    /// Runs `attempt` with rate limiting, a timeout and retries. `doing` names the operation in error messages, after
    /// "can't".
    async fn request<T, F>(&self, doing: &str, load: Transfer, attempt: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = AttemptResult<T>>,
    {
        let url = &*self.settings.url;
        let explained = || {
            let tried = attempt();
            async move { tried.await.map_err(|fault| fault.to_error(url, doing)) }
        };
        self.link.request(url, load, explained).await
    }

    /// Makes one attempt of a signed S3 request that the `object_store` crate does not support.
    async fn send_signed(&self, method: Method, key: &str, query: &[(&str, &str)], body: &str) -> AttemptResult<Bytes> {
        let Address { bucket_url, region, .. } = &*self.address;
        let mut url = url::Url::parse(bucket_url)?;
        let path = format!("{}/{key}", url.path().trim_end_matches('/'));
        url.set_path(path.trim_end_matches('/'));
        url.query_pairs_mut().extend_pairs(query);
        let mut request = http::Request::builder().method(method).uri(url.as_str());
        if !body.is_empty() {
            request = request.header("content-md5", BASE64_STANDARD.encode(Md5::digest(body)));
        }
        let mut request = request.body(body.to_string().into())?;
        let secret = self.client.credentials().get_credential().await?;
        AwsAuthorizer::new(&secret, "s3", region).try_authorize(&mut request, None)?;
        Ok(self.transport.call(request).await?.into_body().bytes().await?)
    }

    async fn get_version(&self, name: &str, version: Option<String>, range: Range<u64>) -> Result<Option<Bytes>> {
        let load = Transfer::DownloadAtMost(range.end - range.start);
        let options = GetOptions {
            range: Some(range.into()),
            version,
            ..GetOptions::default()
        };
        let attempt = || async {
            match self
                .client
                .get_opts(&self.path(name)?, options.clone())
                .await
                .map_err(AttemptError::from)
            {
                Ok(found) => Ok(Some(found.bytes().await?)),
                Err(fault) if fault.has_code("NoSuchKey") || fault.has_code("NoSuchVersion") => Ok(None),
                Err(fault) if fault.has_code("InvalidRange") => Ok(Some(Bytes::new())),
                Err(fault) => Err(fault),
            }
        };
        let bytes = self.request(&format!("read {name}"), load, attempt).await?;
        self.link.received(bytes.as_ref().map_or(0, Bytes::len)).await;
        Ok(bytes)
    }

    async fn page(&self, prefix: &str, options: &PaginatedListOptions) -> Result<PaginatedListResult> {
        let prefix = self.key(prefix);
        let attempt = || async { Ok(self.client.list_paginated(Some(&prefix), options.clone()).await?) };
        self.request("list objects", Transfer::None, attempt).await
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.address.prefix)
    }

    fn path(&self, name: &str) -> AttemptResult<Path> {
        Ok(Path::parse(self.key(name))?)
    }

    /// Converts an S3 key to an object name by removing the store's prefix. Returns `None` for the empty object with
    /// which some tools mark the store's own folder.
    fn name<'a>(&self, key: &'a str) -> Option<&'a str> {
        key.strip_prefix(&self.address.prefix).filter(|name| !name.is_empty())
    }

    fn unsuitable(&self, why: &str) -> Error {
        Error::new(
            ErrorKind::Refused,
            format!("{}: the server's object listing {why}", self.settings.url),
        )
        .hint("Use a different bucket type, or a different S3 server.")
    }
}

fn object(name: &str, meta: &ObjectMeta) -> Object {
    Object {
        name: name.to_string(),
        length: meta.size,
        modified_unix_ms: meta.last_modified.timestamp_millis().try_into().unwrap_or(0),
    }
}

#[async_trait]
impl ObjectStore for Bucket {
    async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        let attempt = || async {
            // `object_store` accepts extra headers only per client, so build one for this put. All clients share the
            // connection pool.
            let options = ClientOptions::new().with_default_headers(lock::headers(self.settings.lock)?);
            let client = self.builder.clone().with_client_options(options).build()?;
            client.put(&self.path(name)?, bytes.clone().into()).await?;
            Ok(())
        };
        self.request(&format!("write {name}"), Transfer::Upload(bytes.len() as u64), attempt)
            .await
    }

    async fn get(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        self.get_version(name, None, range).await
    }

    async fn list(&self, prefix: &str, after: Option<&str>) -> Result<Listing> {
        let mut options = PaginatedListOptions {
            offset: after.map(|name| self.key(name)),
            ..Default::default()
        };
        for _ in 0..PAGES_MAX {
            let PaginatedListResult { result, page_token } = self.page(prefix, &options).await?;
            let found = result
                .objects
                .iter()
                .filter_map(|meta| Some(object(self.name(meta.location.as_ref())?, meta)));
            // Skip a folder's marker object, whose trailing slash has been stripped.
            let objects = Vec::from_iter(found.filter(|it| it.name.starts_with(prefix) && Some(&*it.name) != after));
            if !after.into_iter().chain(objects.iter().map(|it| &*it.name)).is_sorted() {
                return Err(self.unsuitable("is not sorted by name"));
            }
            // A page may be empty if the bucket has many delete markers.
            if !objects.is_empty() || page_token.is_none() {
                return Ok(Listing {
                    objects,
                    more: page_token.is_some(),
                });
            }
            options.page_token = page_token;
        }
        Err(self.unsuitable("never ends (too many pages)"))
    }

    async fn folders(&self) -> Result<Vec<String>> {
        let mut options = PaginatedListOptions {
            delimiter: Some("/".into()),
            ..Default::default()
        };
        let mut folders = Vec::new();
        for _ in 0..PAGES_MAX {
            let PaginatedListResult { result, page_token } = self.page("", &options).await?;
            folders.extend(
                result
                    .common_prefixes
                    .iter()
                    .filter_map(|it| self.name(it.as_ref()).map(String::from)),
            );
            match page_token {
                None => return Ok(folders),
                _ if folders.len() > FOLDERS_MAX => break,
                token => options.page_token = token,
            }
        }
        Err(self.unsuitable("never ends (too many pages)"))
    }

    async fn delete(&self, name: &str) -> Result<()> {
        let attempt = || async {
            match self.client.delete(&self.path(name)?).await.map_err(AttemptError::from) {
                Err(fault) if fault.has_code("NoSuchKey") => Ok(()),
                deleted => deleted,
            }
        };
        self.request(&format!("delete {name}"), Transfer::None, attempt).await
    }

    async fn oldest_versions(&self) -> Result<Option<Arc<dyn ObjectStore>>> {
        Ok(self
            .lists_versions()
            .await?
            .then(|| Arc::new(OldestVersions::new(self.clone())) as _))
    }

    async fn retain(&self, name: &str, until_unix_ms: u64) -> Result<()> {
        self.extend_lock(name, until_unix_ms).await
    }
}
