//! gRPC server that serves the plugin's CSI services on a Unix socket.

use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::Response;
use cairn_api::MetaClient;
use tokio::net::UnixListener;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::Code;
use tonic::service::Routes;
use tonic::transport::{Error, Server};

use crate::authority;
use crate::controller::Controller;
use crate::identity::Identity;
use crate::limits::{ACCEPT_PAUSE, CALLS_PER_CONNECTION_MAX};
use crate::node::Node;
use crate::v1::controller_server::ControllerServer;
use crate::v1::group_controller_server::GroupControllerServer;
use crate::v1::identity_server::IdentityServer;
use crate::v1::node_server::NodeServer;

/// The set of CSI services that one plugin process serves. Calls to any other service return `UNIMPLEMENTED`.
pub struct Plugin(Routes);

impl Default for Plugin {
    /// Creates a plugin with only the Identity service.
    fn default() -> Plugin {
        Plugin(Routes::new(IdentityServer::new(Identity)))
    }
}

impl Plugin {
    /// Adds the Controller and GroupController services. The credential of `meta` needs the role `provisioner`.
    pub fn with_controller(self, meta: MetaClient) -> Plugin {
        let controller = Controller::new(meta);
        let routes = self.0.add_service(ControllerServer::new(controller.clone()));
        Plugin(routes.add_service(GroupControllerServer::new(controller)))
    }

    /// Adds the Node service.
    pub fn with_node(self, node: Node) -> Plugin {
        Plugin(self.0.add_service(NodeServer::new(node)))
    }

    /// Serves the plugin's CSI services on `listener` until the future is dropped.
    ///
    /// # Errors
    /// The gRPC server has failed.
    pub async fn serve(self, listener: UnixListener) -> Result<(), Error> {
        let connections = UnixListenerStream::new(listener).then(|accepted| async {
            if let Err(error) = &accepted {
                tracing::warn!("can't accept a connection: {error}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
            accepted.map(authority::strip)
        });
        let mut server = Server::builder().max_concurrent_streams(CALLS_PER_CONNECTION_MAX);
        let routes = self.0.into_axum_router().layer(middleware::from_fn(count_call));
        server
            .add_routes(Routes::from(routes))
            .serve_with_incoming(connections.filter(Result::is_ok))
            .await
    }
}

async fn count_call(request: Request, next: Next) -> Response {
    let method = request.uri().path().rsplit('/').next().unwrap_or_default().to_string();
    let response = next.run(request).await;
    // A failed unary call has its status in the headers, and a successful one in the trailers.
    let status = response.headers().get("grpc-status");
    let code = status.map_or(Code::Ok, |value| Code::from_bytes(value.as_bytes()));
    // The caller chooses the path, so only known methods may become a label.
    let call = match code {
        Code::Unimplemented => "other".to_string(),
        _ => method,
    };
    metrics::counter!("cairn_csi_calls_total", "call" => call, "code" => format!("{code:?}")).increment(1);
    response
}
