//! Limits the memory used by the RPCs of one caller key across all its connections. An RPC counts from the arrival of
//! its request headers until the last byte of its response has been sent.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use cairn_api::Code;
use cairn_proto::keys::Fingerprint;
use cairn_trust::pool::{Charge, Pool, Share};
use http_body::Frame;
use tokio::time::Sleep;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};

use super::call::{ServiceContext, refusal_status};
use super::router::Router;
use crate::listener::RemotePeer;
use cairn_meta::limits::{CALL_BYTES, CALL_DEADLINE_MS, KEY_BYTES_MAX, REQUEST_BYTES_MAX};
use cairn_meta::state::Refusal;

/// Wraps all gRPC services and enforces the memory limit for each caller key.
#[derive(Clone)]
pub(crate) struct MeteredService {
    router: Arc<Router>,
    calls: Arc<ServiceContext>,
    /// Bytes of memory in use by the RPCs of each caller key. Only each key's amount is limited, not the total, because
    /// a total limit would have to grow with the cluster.
    memory: Arc<Pool<Fingerprint>>,
}

impl MeteredService {
    pub(crate) fn new(calls: &ServiceContext) -> MeteredService {
        MeteredService {
            router: Arc::new(Router::new(calls)),
            calls: Arc::new(calls.clone()),
            memory: Arc::new(Pool::new(usize::MAX)),
        }
    }
}

impl Service<Request<Body>> for MeteredService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let visitor = request.extensions().get::<Arc<RemotePeer>>().cloned();
        let visitor = visitor.expect("every connection comes through the listener");
        // The listener limits unauthenticated peers. Owners of the cluster key need no limit, and their Raft streams
        // are long-lived.
        let Some(peer) = visitor.peer.as_ref().ok().filter(|peer| !peer.claims.is_self_issued()) else {
            return self.router.call(request);
        };
        let share = self.memory.share(peer.fingerprint);
        let calls = self.calls.clone();
        let fail = move |code, message: &str| {
            let status = refusal_status(Refusal::new(code, message));
            calls.log_refusal(&visitor, code, message);
            status
        };
        if share.held() + REQUEST_BYTES_MAX > KEY_BYTES_MAX {
            let message =
                "too many concurrent requests with this credential: wait for them to complete, then try again";
            return Box::pin(std::future::ready(Ok(fail(Code::Busy, message).into_http())));
        }
        let deadline = Box::pin(tokio::time::sleep(Duration::from_millis(CALL_DEADLINE_MS)));
        let late = move || fail(Code::Timeout, "timed out while receiving the request: try again");
        let request = request.map(|body| {
            Body::new(DeadlineBody {
                body,
                deadline,
                on_timeout: late,
            })
        });
        let charge = share.charge(REQUEST_BYTES_MAX);
        let response = self.router.call(request);
        Box::pin(async move {
            Ok(response
                .await?
                .map(|body| Body::new(MeteredBody { body, share, charge })))
        })
    }
}

/// A request body that fails if it has not fully arrived by the deadline.
struct DeadlineBody<F> {
    body: Body,
    deadline: Pin<Box<Sleep>>,
    on_timeout: F,
}

impl<F: Fn() -> Status + Unpin> http_body::Body for DeadlineBody<F> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.deadline.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(Some(Err((self.on_timeout)()))),
            Poll::Pending => Pin::new(&mut self.body).poll_frame(cx),
        }
    }
}

/// A response body, unary or streaming, whose bytes count against the caller's memory limit until the connection has
/// sent them.
struct MeteredBody {
    body: Body,
    share: Share,
    charge: Charge,
}

impl http_body::Body for MeteredBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose()? else {
            return Poll::Ready(None);
        };
        self.charge = self.share.charge(CALL_BYTES);
        let bytes = frame.data_ref().map_or(0, Bytes::len);
        // A small response is covered by the memory reserved when the request was admitted.
        if bytes > REQUEST_BYTES_MAX && self.share.held() > 2 * KEY_BYTES_MAX {
            return Poll::Ready(Some(Err(Status::unavailable(
                "the client is not reading its responses",
            ))));
        }
        let charged = |data| Bytes::from_owner(self.share.charge(bytes).attach(data));
        Poll::Ready(Some(Ok(frame.map_data(charged))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
