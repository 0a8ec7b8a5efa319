//! The ID, version and timestamps that all swarm objects have.

use crate::wire;

wire! {
    /// The version and timestamps that are flattened into every swarm object.
    pub Meta {
        version: Version,
        created_at: String,
        updated_at: String,
    }
}

wire! {
    /// An object's version. An update must name the version that it was based on.
    pub Version {
        index: u64,
    }
}

wire! {
    /// A swarm object's ID, as returned by the create endpoints. It can also be used to read just the ID from the JSON
    /// of a full object.
    pub ObjectId {
        #[serde(rename = "ID")]
        id: String,
    }
}

/// A swarm object with a spec, which is the part that clients update.
pub trait HasSpec {
    type Spec: Clone;

    fn spec(&self) -> &Self::Spec;
}

/// Declares the API struct of a swarm object. Works like `wire!`, and adds `ID` and the version and timestamps of
/// [`Meta`] as the first fields.
macro_rules! swarm_object {
    ($(#[$meta:meta])* pub $name:ident { $( $(#[$field_meta:meta])* $field:ident : $ty:ty ),* $(,)? }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, PartialEq, Default, serde::Serialize, serde::Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        pub struct $name {
            #[serde(rename = "ID", deserialize_with = "skep_api_types::deserialize_null_as_default")]
            pub id: String,
            #[serde(flatten)]
            pub meta: $crate::object_metadata::Meta,
            $(
                #[serde(deserialize_with = "skep_api_types::deserialize_null_as_default")]
                $(#[$field_meta])*
                pub $field: $ty,
            )*
        }
    };
}
pub(crate) use swarm_object;
