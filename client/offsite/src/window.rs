//! Requests in flight, bounded by number and by bytes, without a runtime.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesOrdered, StreamExt};

use crate::Result;
use crate::limits::WINDOW_BYTES;

/// Requests whose answers come out in the order in which they went in.
///
/// They advance only while the window is polled. So whoever waits for anything else does it [`beside`](Self::beside)
/// the window: a request that stands still may hold a permit that the other one needs.
pub(crate) struct Window<'a, T> {
    running: FuturesOrdered<BoxFuture<'a, Result<T>>>,
    answers: VecDeque<Result<T>>,
    /// The bytes of each request whose answer was not taken.
    bytes: VecDeque<u64>,
    requests_max: usize,
}

impl<'a, T> Window<'a, T> {
    pub(crate) fn new(requests_max: usize) -> Self {
        Window {
            running: FuturesOrdered::new(),
            answers: VecDeque::new(),
            bytes: VecDeque::new(),
            requests_max,
        }
    }

    pub(crate) fn has_room(&self) -> bool {
        self.bytes.len() < self.requests_max && self.bytes.iter().sum::<u64>() < WINDOW_BYTES
    }

    pub(crate) fn push(&mut self, bytes: u64, request: impl Future<Output = Result<T>> + Send + 'a) {
        self.bytes.push_back(bytes);
        self.running.push_back(Box::pin(request));
    }

    /// The oldest answer. `None` if the window is empty.
    pub(crate) async fn next(&mut self) -> Result<Option<T>> {
        if self.bytes.pop_front().is_none() {
            return Ok(None);
        }
        let answer = poll_fn(|cx| {
            self.advance(cx);
            self.answers.pop_front().map_or(Poll::Pending, Poll::Ready)
        });
        answer.await.map(Some)
    }

    /// Waits for `other` while the requests go on.
    pub(crate) async fn beside<F: Future>(&mut self, other: F) -> F::Output {
        let mut other = pin!(other);
        poll_fn(|cx| {
            self.advance(cx);
            other.as_mut().poll(cx)
        })
        .await
    }

    fn advance(&mut self, cx: &mut Context<'_>) {
        while let Poll::Ready(Some(answer)) = self.running.poll_next_unpin(cx) {
            self.answers.push_back(answer);
        }
    }
}

impl Window<'_, ()> {
    pub(crate) async fn wait_for_room(&mut self) -> Result<()> {
        while !self.has_room() || !self.answers.is_empty() {
            self.next().await?;
        }
        Ok(())
    }

    pub(crate) async fn finish(&mut self) -> Result<()> {
        while self.next().await?.is_some() {}
        Ok(())
    }
}
