//! Runs several requests concurrently, limited by count and by bytes, without needing an async runtime.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesOrdered, StreamExt};

use crate::Result;
use crate::limits::WINDOW_BYTES;

/// A bounded set of in-flight requests whose results are returned in submission order.
///
/// The requests make progress only while the window is polled. Callers must therefore wrap any other wait in
/// [`drive_while`](Self::drive_while), because a stalled request may hold a permit that the other future needs.
pub(crate) struct Window<'a, T> {
    running: FuturesOrdered<BoxFuture<'a, Result<T>>>,
    results: VecDeque<Result<T>>,
    /// Size in bytes of each request whose result has not been taken yet.
    bytes: VecDeque<u64>,
    requests_max: usize,
}

impl<'a, T> Window<'a, T> {
    pub(crate) fn new(requests_max: usize) -> Self {
        Window {
            running: FuturesOrdered::new(),
            results: VecDeque::new(),
            bytes: VecDeque::new(),
            requests_max,
        }
    }

    pub(crate) fn has_room(&self) -> bool {
        self.bytes.len() < self.requests_max && self.bytes.iter().sum::<u64>() < WINDOW_BYTES
    }

    /// Returns whether [`next`](Self::next) would return a result without waiting.
    pub(crate) fn has_result(&self) -> bool {
        !self.results.is_empty()
    }

    pub(crate) fn push(&mut self, bytes: u64, request: impl Future<Output = Result<T>> + Send + 'a) {
        self.bytes.push_back(bytes);
        self.running.push_back(Box::pin(request));
    }

    /// Waits for the result of the oldest request. Returns `None` if the window is empty.
    pub(crate) async fn next(&mut self) -> Result<Option<T>> {
        if self.bytes.pop_front().is_none() {
            return Ok(None);
        }
        let result = poll_fn(|cx| {
            self.advance(cx);
            self.results.pop_front().map_or(Poll::Pending, Poll::Ready)
        });
        result.await.map(Some)
    }

    /// Awaits `other` while continuing to poll the window's requests.
    pub(crate) async fn drive_while<F: Future>(&mut self, other: F) -> F::Output {
        let mut other = pin!(other);
        poll_fn(|cx| {
            self.advance(cx);
            other.as_mut().poll(cx)
        })
        .await
    }

    fn advance(&mut self, cx: &mut Context<'_>) {
        while let Poll::Ready(Some(result)) = self.running.poll_next_unpin(cx) {
            self.results.push_back(result);
        }
    }
}

impl Window<'_, ()> {
    pub(crate) async fn wait_for_room(&mut self) -> Result<()> {
        while !self.has_room() || !self.results.is_empty() {
            self.next().await?;
        }
        Ok(())
    }

    pub(crate) async fn finish(&mut self) -> Result<()> {
        while self.next().await?.is_some() {}
        Ok(())
    }
}
