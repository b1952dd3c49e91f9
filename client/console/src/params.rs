//! Parses query strings and form bodies, and builds links. All pages share one URL directory, so all links are
//! relative.

use axum::body::Body;
use axum::http::Uri;
use cairn_trust::limits::UNAUTHENTICATED_BYTES_MAX;

/// Key/value parameters from a request's query string or form body.
#[derive(Clone)]
pub(crate) struct Params(Vec<(String, String)>);

impl Params {
    pub(crate) fn parse(bytes: &[u8]) -> Params {
        Params(form_urlencoded::parse(bytes).into_owned().collect())
    }

    pub(crate) fn of_query(uri: &Uri) -> Params {
        Params::parse(uri.query().unwrap_or_default().as_bytes())
    }

    /// Parses a form body. A body that is too large or truncated yields no parameters.
    pub(crate) async fn of_form(body: Body) -> Params {
        Params::parse(
            &axum::body::to_bytes(body, UNAUTHENTICATED_BYTES_MAX)
                .await
                .unwrap_or_default(),
        )
    }

    /// Returns the last trimmed value of `key`, or an empty string if it is absent.
    pub(crate) fn get(&self, key: &str) -> &str {
        self.0.iter().rfind(|it| it.0 == key).map_or("", |it| it.1.trim())
    }

    /// Iterates over the trimmed values of a repeated `key`, without the empty ones.
    pub(crate) fn all(&self, key: &'static str) -> impl Iterator<Item = &str> {
        let values = self.0.iter().filter(move |it| it.0 == key);
        values.map(|it| it.1.trim()).filter(|it| !it.is_empty())
    }

    /// Returns a link to the current page with `key` set to `value`. Changing any key other than `page` resets the
    /// pagination.
    pub(crate) fn with(&self, key: &str, value: &str) -> String {
        let pairs = self.0.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let kept = pairs.filter(|(other, _)| ![key, "page", "done"].contains(other));
        link("", &Vec::from_iter(kept.chain([(key, value)])))
    }
}

/// Returns a relative link to `page`, with `pairs` as its query string.
pub(crate) fn link(page: &str, pairs: &[(&str, &str)]) -> String {
    format!(
        "{page}?{}",
        form_urlencoded::Serializer::new(String::new())
            .extend_pairs(pairs)
            .finish()
    )
}
