//! Monitoring of a running cluster: events, exports, metrics, notifications, and support bundles.

mod bundle;
mod events;
mod exports;
mod notifications;
mod prometheus;
