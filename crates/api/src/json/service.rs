//! The JSON types for services in API requests and responses. Their conversions are in `service_to_model` and
//! `service_from_model`.

use super::{IntoModel, wrapper};
use skep_api_types::service as shared;
use skep_model::Result;

wrapper!(Service(shared::Service));
wrapper!(ServiceStatus(shared::ServiceStatus));
wrapper!(ServiceSpec(shared::ServiceSpec));

impl ServiceSpec {
    /// Converts to the model type.
    ///
    /// # Errors
    /// A field is malformed or unsupported.
    pub(crate) fn into_model(self) -> Result<skep_model::service::ServiceSpec> {
        self.0.into_model()
    }
}
