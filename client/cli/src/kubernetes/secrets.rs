//! Reads and writes the Secrets of the chart. They belong to no Helm release, so they outlast an uninstallation.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use cairn_csi::kubernetes::{self as api, ApiError};
use cairn_ops::Failure;
use cairn_trust::Credential;
use serde_json::{Value, json};

use super::api_failure;

const CREDENTIAL_ENTRY: &str = "credential";

/// A Secret as it was last read or written. A write fails if another client has changed it since.
pub(super) struct Secret {
    /// API path of the namespace's Secrets.
    collection: String,
    name: String,
    /// `None` if the Secret does not exist.
    object: Option<Value>,
}

impl Secret {
    pub(super) async fn read(namespace: &str, name: &str) -> Result<Secret, Failure> {
        let collection = format!("/api/v1/namespaces/{namespace}/secrets");
        let object = match api::get(&format!("{collection}/{name}")).await {
            Err(ApiError::NotFound(_)) => None,
            found => Some(found.map_err(api_failure)?),
        };
        Ok(Secret {
            collection,
            name: name.to_string(),
            object,
        })
    }

    pub(super) fn entry(&self, key: &str) -> Option<Vec<u8>> {
        BASE64_STANDARD
            .decode(self.object.as_ref()?["data"][key].as_str()?)
            .ok()
    }

    /// Returns the credential in this Secret, if it has one. A damaged one is an error, and is never overwritten.
    pub(super) fn credential(&self) -> Result<Option<Credential>, Failure> {
        let parsed = self.entry(CREDENTIAL_ENTRY).map(|bytes| Credential::parse(&bytes));
        parsed.transpose().map_err(|why| {
            Failure::usage(format!("the Secret {} has no valid credential: {why}", self.name))
                .hint("Correct it, or delete it so that this job creates it again.")
        })
    }

    pub(super) async fn write_credential(&mut self, credential: &Credential) -> Result<(), Failure> {
        self.write(&[(CREDENTIAL_ENTRY, credential.text().as_bytes())]).await
    }

    /// Sets these entries, and keeps all others. Sends no request if nothing changes.
    pub(super) async fn write(&mut self, entries: &[(&str, &[u8])]) -> Result<(), Failure> {
        let empty = || json!({ "metadata": { "name": self.name, "labels": { "app.kubernetes.io/part-of": "cairn" } } });
        let mut object = self.object.clone().unwrap_or_else(empty);
        for (key, value) in entries {
            object["data"][*key] = BASE64_STANDARD.encode(value).into();
        }
        let written = match &self.object {
            Some(current) if *current == object => return Ok(()),
            Some(_) => api::replace(&format!("{}/{}", self.collection, self.name), &object).await,
            None => api::create(&self.collection, &object).await,
        };
        self.object = Some(written.map_err(api_failure)?);
        crate::output::print_stderr(format_args!("wrote the Secret {}", self.name));
        Ok(())
    }
}
