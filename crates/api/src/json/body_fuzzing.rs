//! Parses one JSON value as every type of request body, for tests and fuzzers.

use super::{FromModel, IntoModel, container, exec, network, node, secret, swarm, volume};
use serde::de::DeserializeOwned;
use serde_json::Value;
use skep_api_types::service;

fn parse_and_convert_to_model<T: DeserializeOwned, Converted>(value: &Value, convert: impl FnOnce(T) -> Converted) {
    if let Ok(wire) = serde_json::from_value::<T>(value.clone()) {
        convert(wire);
    }
}

pub(crate) fn parse_as_every_request_type(value: &Value) {
    parse_and_convert_to_model(value, |wire: container::ContainerCreateBody| {
        if let Ok((spec, _)) = wire.into_spec("name") {
            // Any accepted container must be serializable by `inspect`.
            let info = skep_model::container::ContainerInfo {
                config: spec.config,
                host: spec.host,
                ..skep_model::container::ContainerInfo::default()
            };
            let shown = container::ContainerInspect::from_model(&info, None, crate::version::API_VERSION);
            serde_json::to_string(&shown).expect("what was accepted is shown");
        }
    });
    parse_and_convert_to_model(value, |wire: container::ContainerUpdateBody| wire.into_model(crate::API_VERSION));
    parse_and_convert_to_model(value, |wire: exec::ExecCreate| wire.into_model());
    parse_and_convert_to_model(value, |wire: network::CreateBody| wire.into_model());
    parse_and_convert_to_model(value, |wire: network::ConnectBody| wire.endpoint_config.into_model());
    parse_and_convert_to_model(value, |wire: volume::CreateBody| wire.validate());
    parse_and_convert_to_model(value, |wire: node::NodeSpec| wire.into_model());
    parse_and_convert_to_model(value, |wire: secret::SecretOrConfigBody| wire.into_secret());
    parse_and_convert_to_model(value, |wire: swarm::InitBody| wire.into_model());
    parse_and_convert_to_model(value, |wire: swarm::JoinBody| wire.into_model());
    parse_and_convert_to_model(value, |wire: service::ServiceSpec| {
        if let Ok(spec) = wire.into_model() {
            let back =
                service::ServiceSpec::from_model(&spec).into_model().expect("what was accepted is accepted again");
            assert_eq!(back, spec);
        }
    });
}
