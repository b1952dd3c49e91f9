//! Routes gRPC requests to their handlers.
//!
//! All methods share one instance of tonic's server, which sees messages only as bytes. Each method adds just the
//! decoding of its request and the encoding of its response. tonic's generated servers would instantiate framing,
//! streaming and error handling again for each of more than a hundred methods, which made this crate slow to compile.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use cairn_api::client::{BytesCodec, attach_level};
use prost::{Message, Name};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::body::Body;
use tonic::codegen::{BoxFuture, BoxStream, Service, http};
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};

use super::call::{Call, ServiceContext};
use cairn_meta::state::access::Rpc;

/// A handler's future, with the message types erased.
type HandlerFuture<T> = Pin<Box<dyn Future<Output = Result<T, Status>> + Send>>;

/// A handler whose messages are bytes. `In` and `Out` are one message or a stream of them.
type ErasedHandler<In, Out> = Arc<dyn Fn(Call, In) -> Result<HandlerFuture<Out>, Status> + Send + Sync>;

/// The handler of one gRPC method.
pub(crate) struct Method {
    /// The method's entry in the role table used for authorization. Has the same name as the gRPC method.
    rpc: Rpc,
    handler: Handler,
    /// The full names of the request's and the response's message types.
    #[cfg_attr(not(test), expect(dead_code, reason = "a test compares them with the .proto files"))]
    messages: [fn() -> String; 2],
}

enum Handler {
    Unary(ErasedHandler<Bytes, Bytes>),
    ServerStreaming(ErasedHandler<Bytes, ResponseStream>),
    ClientStreaming(ErasedHandler<Streaming<Bytes>, Bytes>),
}

impl Method {
    /// A method with one request and one response.
    pub(crate) fn unary<In, Out, F>(rpc: Rpc, handler: fn(Call, In) -> F) -> Method
    where
        In: Name + Default + 'static,
        Out: Name,
        F: Future<Output = Result<Out, Status>> + Send + 'static,
    {
        let handler = Handler::Unary(Arc::new(move |call, request| {
            let response = handler(call, decode(request)?);
            Ok(Box::pin(async move { Ok(encode(&response.await?)) }))
        }));
        Method::new::<In, Out>(rpc, handler)
    }

    /// A method with one request and a stream of responses.
    pub(crate) fn server_streaming<In, Out, F>(rpc: Rpc, handler: fn(Call, In) -> F) -> Method
    where
        In: Name + Default + 'static,
        Out: Name + 'static,
        F: Future<Output = Result<ReceiverStream<Result<Out, Status>>, Status>> + Send + 'static,
    {
        let handler = Handler::ServerStreaming(Arc::new(move |call, request| {
            let responses = handler(call, decode(request)?);
            Ok(Box::pin(async move {
                let encoded = responses.await?.map(|response| Ok(encode(&response?)));
                Ok(ResponseStream(Box::pin(encoded)))
            }))
        }));
        Method::new::<In, Out>(rpc, handler)
    }

    /// A method with a stream of requests and one response.
    pub(crate) fn client_streaming<In, Out, F>(rpc: Rpc, handler: fn(Call, RequestStream<In>) -> F) -> Method
    where
        In: Name + Default + 'static,
        Out: Name,
        F: Future<Output = Result<Out, Status>> + Send + 'static,
    {
        let handler = Handler::ClientStreaming(Arc::new(move |call, requests| {
            let response = handler(call, RequestStream(requests, PhantomData));
            Ok(Box::pin(async move { Ok(encode(&response.await?)) }))
        }));
        Method::new::<In, Out>(rpc, handler)
    }

    fn new<In: Name, Out: Name>(rpc: Rpc, handler: Handler) -> Method {
        Method {
            rpc,
            handler,
            messages: [In::full_name, Out::full_name],
        }
    }
}

/// The responses of a server-streaming call. With a bare `BoxStream`, rustc can't prove that the call's future is
/// `Send`.
struct ResponseStream(BoxStream<Bytes>);

impl Stream for ResponseStream {
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.as_mut().poll_next(cx)
    }
}

/// The requests of a client-streaming call.
pub(crate) struct RequestStream<T>(Streaming<Bytes>, PhantomData<T>);

impl<T: Message + Default> RequestStream<T> {
    /// Waits for the next request. Returns `None` when the client has ended the stream.
    pub(crate) async fn next(&mut self) -> Result<Option<T>, Status> {
        self.0.message().await?.map(decode).transpose()
    }
}

fn decode<T: Message + Default>(message: Bytes) -> Result<T, Status> {
    T::decode(message).map_err(undecodable)
}

/// Converts a request's decoding error to a gRPC status. gRPC prescribes `INTERNAL` for a request that can't be parsed.
fn undecodable(error: prost::DecodeError) -> Status {
    Status::internal(error.to_string())
}

fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

/// The methods of one gRPC service.
pub(crate) struct ServiceMethods {
    /// The service's full name, such as `cairn.admin.v1.Volumes`.
    pub(crate) name: &'static str,
    pub(crate) methods: Vec<Method>,
}

/// The table of all methods, by their HTTP path.
pub(crate) struct Router {
    calls: ServiceContext,
    routes: BTreeMap<String, Route>,
}

struct Route {
    method: Method,
    /// An RPC that every legitimate user of the service may call. The caller is authorized against it before the
    /// request body is read.
    least_privileged: Rpc,
    request_bytes_max: usize,
}

impl Router {
    pub(crate) fn new(calls: &ServiceContext) -> Router {
        let routes = routes();
        let calls = calls.clone();
        Router { calls, routes }
    }

    /// Authorizes the caller for the service, reads the request, and runs its handler.
    pub(crate) fn call(&self, request: http::Request<Body>) -> BoxFuture<http::Response<Body>, Infallible> {
        let route = self.routes.get(request.uri().path());
        let admitted = route.ok_or_else(|| Status::unimplemented("")).and_then(|route| {
            self.calls.admit_request(request.extensions(), route.least_privileged)?;
            Ok(route)
        });
        let route = match admitted {
            Ok(route) => route,
            Err(status) => return Box::pin(std::future::ready(Ok(status.into_http()))),
        };
        let mut grpc = Grpc::new(BytesCodec).max_decoding_message_size(route.request_bytes_max);
        let rpc = route.method.rpc;
        match &route.method.handler {
            Handler::Unary(handler) => {
                let service = self.service(rpc, handler);
                Box::pin(async move { Ok(grpc.unary(service, request).await) })
            }
            Handler::ServerStreaming(handler) => {
                let service = self.service(rpc, handler);
                Box::pin(async move { Ok(grpc.server_streaming(service, request).await) })
            }
            Handler::ClientStreaming(handler) => {
                let service = self.service(rpc, handler);
                Box::pin(async move { Ok(grpc.client_streaming(service, request).await) })
            }
        }
    }

    fn service<In, Out>(&self, rpc: Rpc, handler: &ErasedHandler<In, Out>) -> MethodService<In, Out> {
        MethodService {
            calls: self.calls.clone(),
            rpc,
            handler: handler.clone(),
        }
    }
}

fn routes() -> BTreeMap<String, Route> {
    let mut routes = BTreeMap::new();
    for (service, least_privileged, request_bytes_max) in super::services() {
        for method in service.methods {
            let path = format!("/{}/{:?}", service.name, method.rpc);
            let route = Route {
                method,
                least_privileged,
                request_bytes_max,
            };
            routes.insert(path, route);
        }
    }
    routes
}

/// Adapts one handler to tonic's `Service` interface. Converts the request into a [`Call`] before it runs the handler.
struct MethodService<In, Out> {
    calls: ServiceContext,
    rpc: Rpc,
    handler: ErasedHandler<In, Out>,
}

impl<In, Out: 'static> Service<Request<In>> for MethodService<In, Out> {
    type Response = Response<Out>;
    type Error = Status;
    type Future = HandlerFuture<Response<Out>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        let begun = self.calls.begin(self.rpc, request);
        let pending = begun.and_then(|(call, message)| (self.handler)(call, message));
        let calls = self.calls.clone();
        Box::pin(async move {
            let mut response = Response::new(pending?.await?);
            attach_level(response.metadata_mut(), calls.succession().level());
            Ok(response)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No generated trait ties the handlers to the `.proto` files, so this test does.
    #[test]
    fn each_method_of_the_api_has_a_handler_with_its_types() {
        let mut routes = routes();
        for service in cairn_api::descriptors().services() {
            for declared in service.methods() {
                let path = format!("/{}/{}", service.full_name(), declared.name());
                let Some(Route { method, .. }) = routes.remove(&path) else {
                    panic!("{path} has no handler");
                };
                let messages = [declared.input(), declared.output()].map(|it| it.full_name().to_string());
                assert_eq!(method.messages.map(|name| name()), messages, "{path}");
                let streams = match method.handler {
                    Handler::Unary(_) => (false, false),
                    Handler::ServerStreaming(_) => (false, true),
                    Handler::ClientStreaming(_) => (true, false),
                };
                let declared_streams = (declared.is_client_streaming(), declared.is_server_streaming());
                assert_eq!(streams, declared_streams, "{path}");
            }
        }
        assert_eq!(Vec::from_iter(routes.into_keys()), [""; 0], "not in a .proto file");
    }
}
