//! Lets one target of a project build on another. The client takes a result as a graph (LLB), and hands that graph to
//! the next build. The graph here has a single operation, which names the built image.

use crate::proto::gateway::{Definition, Input, Op, OpMetadata, SourceOp};
use prost::Message;
use sha2::{Digest, Sha256};
use skep_model::{Error, Result};

const IMAGE_SCHEME: &str = "docker-image://";

pub(crate) fn definition_of_image(image_id: &str) -> Definition {
    let source = Some(SourceOp { identifier: format!("{IMAGE_SCHEME}{image_id}") });
    let source = Op { inputs: Vec::new(), source }.encode_to_vec();
    let digest = format!("sha256:{}", hex::encode(Sha256::digest(&source)));
    let metadata = [(digest.clone(), OpMetadata {})].into();
    let result = Op { inputs: vec![Input { digest }], source: None }.encode_to_vec();
    Definition { def: vec![source, result], metadata }
}

/// Returns the named context `docker-image://ID` that a graph of [`definition_of_image`] stands for.
///
/// # Errors
/// The graph is any other.
pub(crate) fn context_of_definition(definition: &Definition) -> Result<String> {
    let source = definition.def.iter().find_map(|bytes| Op::decode(bytes.as_slice()).ok()?.source);
    match source {
        Some(SourceOp { identifier }) if definition.def.len() == 2 && identifier.starts_with(IMAGE_SCHEME) => {
            Ok(identifier)
        }
        _ => Err(Error::not_implemented("a context must be the result of another target: LLB is not supported")),
    }
}
