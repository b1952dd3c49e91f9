//! What an operator sees of a running cluster: exports, metrics, and support bundles.

mod bundle;
mod exports;
mod prometheus;
