//! Makes this host's key-encryption keys available for opening and creating backup stores.

use cairn_backup::{Error, ErrorKind, Keys, Result, async_trait};
use cairn_client::keys::{Kek, Keks};

pub(crate) struct HostKeys<'a> {
    pub(crate) keks: &'a Keks,
    /// Name of the only key-encryption key that unwraps the store's key. The name in a key object is ignored: the store
    /// could choose a key that an attacker has, such as that of a tenant's volume (BI3).
    pub(crate) kek: &'a str,
}

#[async_trait]
impl Keys for HostKeys<'_> {
    async fn for_wrapping(&self, name: &str) -> Result<(Kek, String)> {
        self.keks
            .for_wrapping(name)
            .await
            .map_err(|why| unavailable(name, &why))
    }

    async fn for_unwrapping(&self, _name: &str, ticket: &str) -> Result<Kek> {
        let name = self.kek;
        self.keks
            .for_unwrapping(name, ticket)
            .await
            .map_err(|why| unavailable(name, &why))
    }
}

fn unavailable(name: &str, why: &str) -> Error {
    Error::new(ErrorKind::WrongKek, format!("can't use the key `{name}`: {why}"))
}
