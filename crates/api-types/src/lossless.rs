//! Editing an API object through its type, without losing the fields that the type does not have.

use crate::container::ContainerDetails;
use crate::container_config::ContainerCreateRequest;
use crate::object_metadata::HasSpec;
use crate::service::ServiceSpec;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};
use std::ops::{Deref, DerefMut};

/// A decoded API object together with the JSON that it came from. Dereferences to the decoded object.
///
/// It serializes as that JSON with only the edited fields changed, so the fields of Docker or of a newer skep survive
/// an update. A changed list entry counts as a new one and inherits nothing, except in [`Self::edit_entries`].
#[derive(Debug, Clone, Default)]
pub struct Lossless<T> {
    /// Boxed because specs are large, and callers hold them across `await`.
    edited: Box<T>,
    unedited: Box<T>,
    /// The JSON of `unedited`, or null if the object was not decoded.
    original: Value,
}

/// How the entries of an edited list are matched with the original ones.
#[derive(Clone, Copy, PartialEq)]
enum Pairing {
    ByContent,
    ByPosition,
}

impl<T: Serialize + Clone> Lossless<T> {
    /// Returns the original JSON with the edits applied.
    pub fn to_json(&self) -> Value {
        self.merged(Pairing::ByContent)
    }

    /// Runs an `edit` that changes fields of list entries, which keep their unknown fields. It must not add, remove or
    /// reorder entries.
    pub fn edit_entries(&mut self, edit: impl FnOnce(&mut T)) {
        self.absorb_edits(Pairing::ByContent);
        edit(&mut self.edited);
        self.absorb_edits(Pairing::ByPosition);
    }

    fn absorb_edits(&mut self, pairing: Pairing) {
        self.original = self.merged(pairing);
        self.unedited.clone_from(&self.edited);
    }

    fn merged(&self, pairing: Pairing) -> Value {
        let after = encode(&self.edited);
        if self.original.is_null() {
            return after;
        }
        merge(&self.original, &encode(&self.unedited), &after, pairing)
    }
}

impl<T: Clone> Lossless<T> {
    /// Returns the object before its edits, unless it was decoded or has been through [`Self::edit_entries`].
    pub fn as_first_built(&self) -> Option<&T> {
        self.original.is_null().then_some(&*self.unedited)
    }

    fn new(decoded: T, original: Value) -> Self {
        Self { edited: Box::new(decoded.clone()), unedited: Box::new(decoded), original }
    }
}

impl<T: HasSpec + Serialize + Clone> Lossless<T> {
    /// Returns a copy of the spec that the daemon sent, to edit and send back.
    pub fn editable_spec(&self) -> Lossless<T::Spec> {
        Lossless::new(self.unedited.spec().clone(), self.spec_json().clone())
    }

    /// Returns the spec as the daemon sent it, for comparisons that include unknown fields.
    pub fn spec_json(&self) -> &Value {
        &self.original["Spec"]
    }
}

impl Lossless<ServiceSpec> {
    /// Returns a spec that has only this one's task template, with its unknown fields.
    pub fn only_task_template(&self) -> Self {
        let spec = ServiceSpec { task_template: self.task_template.clone(), ..ServiceSpec::default() };
        let mut original = encode(&spec);
        original["TaskTemplate"] = self.to_json()["TaskTemplate"].take();
        Self::new(spec, original)
    }
}

impl Lossless<ContainerDetails> {
    /// Returns a request with the settings that the daemon sent, including unknown ones, and without networks.
    pub fn to_create_request(&self) -> Lossless<ContainerCreateRequest> {
        let request = ContainerCreateRequest {
            config: (*self.unedited.config).clone(),
            host_config: (*self.unedited.host_config).clone(),
            ..ContainerCreateRequest::default()
        };
        let mut original = self.original["Config"].as_object().cloned().unwrap_or_default();
        original.insert("HostConfig".into(), self.original["HostConfig"].clone());
        Lossless::new(request, original.into())
    }
}

fn encode(object: &impl Serialize) -> Value {
    serde_json::to_value(object).expect("the maps of API types have strings as keys")
}

/// Applies the difference between `before` and `after` to `original`, of which `before` is the known part.
fn merge(original: &Value, before: &Value, after: &Value, pairing: Pairing) -> Value {
    match (original, before, after) {
        _ if before == after => original.clone(),
        (Value::Object(original), Value::Object(before), Value::Object(after)) => {
            merge_fields(original, before, after, pairing).into()
        }
        (Value::Array(original), Value::Array(before), Value::Array(after)) => {
            merge_entries(original, before, after, pairing).into()
        }
        _ => after.clone(),
    }
}

type Fields = Map<String, Value>;

fn merge_fields(original: &Fields, before: &Fields, after: &Fields, pairing: Pairing) -> Fields {
    let mut merged = original.clone();
    merged.retain(|name, _| after.contains_key(name) || !before.contains_key(name));
    for (name, new) in after {
        let value = match (original.get(name), before.get(name)) {
            (_, Some(old)) if old == new => continue,
            (Some(original), Some(old)) => merge(original, old, new, pairing),
            _ => new.clone(),
        };
        merged.insert(name.clone(), value);
    }
    merged
}

fn merge_entries(original: &[Value], before: &[Value], after: &[Value], pairing: Pairing) -> Vec<Value> {
    let mut unpaired: Vec<_> = original.iter().zip(before).collect();
    let mut merged = Vec::new();
    for new in after {
        match unpaired.iter().position(|(_, old)| pairing == Pairing::ByPosition || *old == new) {
            Some(index) => {
                let (original, old) = unpaired.remove(index);
                merged.push(merge(original, old, new, pairing));
            }
            None => merged.push(new.clone()),
        }
    }
    merged
}

impl<T: Clone> From<T> for Lossless<T> {
    fn from(object: T) -> Self {
        Self::new(object, Value::Null)
    }
}

impl<T> Deref for Lossless<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.edited
    }
}

impl<T> DerefMut for Lossless<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.edited
    }
}

impl<T: Serialize + Clone> Serialize for Lossless<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_json().serialize(serializer)
    }
}

impl<'de, T: DeserializeOwned + Clone> Deserialize<'de> for Lossless<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let original = Value::deserialize(deserializer)?;
        let decoded = T::deserialize(&original).map_err(serde::de::Error::custom)?;
        Ok(Self::new(decoded, original))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn spec(task: Value) -> Lossless<ServiceSpec> {
        serde_json::from_value(json!({"Future": 1, "TaskTemplate": task})).unwrap()
    }

    #[test]
    fn unknown_absent_null_and_empty_fields_stay_as_they_are() {
        let mut spec = spec(json!({"Placement": null, "ContainerSpec": {"New": 0, "Env": [], "TTY": true}}));
        spec.container_mut().tty = false;
        spec.container_mut().init = Some(false);
        let task = json!({"Placement": null, "ContainerSpec": {"New": 0, "Env": [], "Init": false}});
        assert_eq!(spec.to_json(), json!({"Future": 1, "TaskTemplate": task}));
        assert_eq!(spec.only_task_template().to_json(), json!({"Labels": {}, "Mode": {}, "TaskTemplate": task}));
    }

    #[test]
    fn unknown_fields_follow_their_list_entry_and_pass_to_no_other() {
        let mut spec = spec(json!({"Networks": [{"Target": "a", "New": 1}, {"Target": "b", "New": 2}]}));
        spec.task_template.networks.remove(0);
        spec.task_template.networks.push(Default::default());
        spec.edit_entries(|spec| spec.task_template.networks[0].target = "c".into());
        assert_eq!(spec.to_json()["TaskTemplate"]["Networks"], json!([{"Target": "c", "New": 2}, {}]));
    }
}
