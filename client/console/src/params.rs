//! The values in an address or a form. All pages lie in one directory, so all links are relative.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::http::Uri;
use cairn_trust::limits::UNAUTHENTICATED_BYTES_MAX;

/// What a browser has sent.
pub(crate) struct Params(BTreeMap<String, String>);

impl Params {
    pub(crate) fn parse(bytes: &[u8]) -> Params {
        Params(form_urlencoded::parse(bytes).into_owned().collect())
    }

    pub(crate) fn of_query(uri: &Uri) -> Params {
        Params::parse(uri.query().unwrap_or_default().as_bytes())
    }

    /// A form that is too large or cut short is empty.
    pub(crate) async fn of_form(body: Body) -> Params {
        Params::parse(
            &axum::body::to_bytes(body, UNAUTHENTICATED_BYTES_MAX)
                .await
                .unwrap_or_default(),
        )
    }

    /// Empty if it is absent.
    pub(crate) fn get(&self, key: &str) -> &str {
        self.0.get(key).map_or("", |value| value.trim())
    }

    /// A link to this page with one value changed. Any other change than that of `page` leads to the first rows.
    pub(crate) fn with(&self, key: &str, value: &str) -> String {
        let pairs = self.0.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let kept = pairs.filter(|(other, _)| ![key, "page", "done"].contains(other));
        link("", &Vec::from_iter(kept.chain([(key, value)])))
    }
}

/// A link to a page.
pub(crate) fn link(page: &str, pairs: &[(&str, &str)]) -> String {
    format!(
        "{page}?{}",
        form_urlencoded::Serializer::new(String::new())
            .extend_pairs(pairs)
            .finish()
    )
}
