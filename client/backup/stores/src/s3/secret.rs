//! Loads the S3 access key from a file, the environment, or the cloud instance's role.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_backup::{Error, ErrorKind, Result, async_trait};
use object_store::aws::{AmazonS3Builder, AwsCredential, AwsCredentialProvider};
use object_store::{CredentialProvider, RetryConfig};

use super::transport::{AttemptError, Transport};
use crate::limits::FIRST_TRIES;
use crate::settings::Address;

/// Returns a provider of S3 credentials: from `file` if given, otherwise from the `AWS_…` environment variables or the
/// instance's role.
pub(super) async fn find(
    file: Option<&Path>,
    address: &Address,
    transport: &Transport,
) -> Result<AwsCredentialProvider> {
    if let Some(path) = file {
        return Ok(Arc::new(SecretFile(path.into())));
    }
    let mut builder = AmazonS3Builder::from_env()
        .with_bucket_name(&address.bucket)
        .with_region(&address.region)
        .with_retry(RetryConfig {
            max_retries: FIRST_TRIES as usize - 1,
            ..RetryConfig::default()
        });
    if std::env::var_os("AWS_ACCESS_KEY_ID").is_some() {
        // No credential service is contacted in this case. Reuse the transport, because building a separate HTTP client
        // would fail on a host without CA certificates.
        builder = builder.with_http_connector(transport.clone());
    }
    let none = |why: &str| {
        Error::new(
            ErrorKind::Denied,
            format!("no S3 credentials found in the environment or from an instance role: {why}"),
        )
        .hint("Set `secret_file` in the store's configuration, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.")
    };
    let failed = |error: object_store::Error| none(&AttemptError::from(error).cause());
    let provider = builder.build().map_err(failed)?.credentials().clone();
    let secret = provider.get_credential().await.map_err(failed)?;
    is_header_safe(&secret)
        .then_some(provider)
        .ok_or_else(|| none("a value is empty or contains an invalid character"))
}

/// A file with S3 credentials. It is reread for each request, so rotating the secret needs no restart.
#[derive(Debug)]
struct SecretFile(PathBuf);

impl SecretFile {
    fn read(&self) -> Result<AwsCredential> {
        let text = cairn_trust::secret_file::read(&self.0);
        let text = text.map_err(|error| Error::new(ErrorKind::Usage, error.to_string()))?;
        str::from_utf8(&text).ok().and_then(parse).ok_or_else(|| {
            Error::new(
                ErrorKind::Usage,
                format!("{} must contain exactly one S3 access key", self.0.display()),
            )
            .hint("The file needs two lines: `aws_access_key_id = …` and `aws_secret_access_key = …`.")
        })
    }
}

#[async_trait]
impl CredentialProvider for SecretFile {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        self.read().map(Arc::new).map_err(|error| object_store::Error::Generic {
            store: "S3",
            source: Box::new(error),
        })
    }
}

/// Parses credentials in the format of a single `~/.aws/credentials` profile, or of a file of environment variables.
fn parse(text: &str) -> Option<AwsCredential> {
    let value = |name: &str| {
        let pairs = text.lines().filter_map(|line| line.split_once('='));
        let mut found = pairs.filter(|(key, _)| key.trim().eq_ignore_ascii_case(name));
        let (_, value) = found.next().filter(|_| found.next().is_none())?;
        Some(value.trim().trim_matches('"').to_string())
    };
    let secret = AwsCredential {
        key_id: value("aws_access_key_id")?,
        secret_key: value("aws_secret_access_key")?,
        token: value("aws_session_token"),
    };
    Some(secret).filter(is_header_safe)
}

/// Returns whether the key id and token are valid in an HTTP header. The request signer panics otherwise.
fn is_header_safe(secret: &AwsCredential) -> bool {
    let mut sent = secret.token.iter().chain([&secret.key_id]);
    sent.all(|text| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_file_holds_one_profile_or_variables() {
        let profile = "[default]\r\naws_access_key_id = id\r\naws_secret_access_key = a/b=\r\n";
        for text in [profile, "AWS_SECRET_ACCESS_KEY=\"a/b=\"\nAWS_ACCESS_KEY_ID=id"] {
            let secret = parse(text).unwrap();
            assert_eq!([secret.key_id, secret.secret_key], ["id", "a/b="]);
        }
        for text in ["", "id:secret", &profile.repeat(2), &profile.replace("= id", "= i\0d")] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
