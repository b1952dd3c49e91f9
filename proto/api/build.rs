//! Build script: generates the messages and gRPC clients from the files in `proto/`, plus one `MetaClient` method per
//! unary RPC. Does not need `protoc`.
//!
//! No servers are generated: `meta/server/src/api/router.rs` serves all methods with one instance of tonic.

use std::error::Error;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::{env, fs};

use prost_build::{Service, ServiceGenerator};

/// Wraps tonic's service generator, and also emits one `MetaClient` method per unary RPC.
struct Generator(Box<dyn ServiceGenerator>);

impl ServiceGenerator for Generator {
    fn generate(&mut self, service: Service, code: &mut String) {
        code.push_str("impl crate::MetaClient {");
        let is_unary = |method: &&prost_build::Method| !method.client_streaming && !method.server_streaming;
        for method in service.methods.iter().filter(is_unary) {
            let path = format!("/{}.{}/{}", service.package, service.proto_name, method.proto_name);
            // Both values of the option (`IDEMPOTENT`, `NO_SIDE_EFFECTS`) make a retry safe.
            let may_repeat = method.options.idempotency_level.is_some();
            let name = &method.name;
            let request = &method.input_type;
            let response = &method.output_type;
            method.comments.append_with_indent(0, code);
            let _ = write!(
                code,
                "pub async fn {name}(&self, request: {request}) -> Result<{response}, crate::ClientError> {{
                    self.unary({path:?}, {may_repeat}, request).await
                }}"
            );
        }
        code.push('}');
        self.0.generate(service, code);
    }

    fn finalize(&mut self, code: &mut String) {
        self.0.finalize(code);
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    let mut files = Vec::new();
    for package in ["proto/admin", "proto/internal"] {
        for file in fs::read_dir(package)? {
            files.push(file?.path());
        }
    }
    files.sort();
    let descriptors = protox::compile(files, ["proto"])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    prost_build::Config::new()
        .btree_map(["."])
        .enable_type_names()
        .service_generator(Box::new(Generator(
            tonic_prost_build::configure().build_server(false).service_generator(),
        )))
        .compile_fds(descriptors.clone())?;
    Ok(fs::write(
        out.join("descriptors.bin"),
        prost::Message::encode_to_vec(&descriptors),
    )?)
}
