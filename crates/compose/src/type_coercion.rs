//! Converts values to the types that the Compose Specification gives them. `"true"` and `true`, or `64m` and
//! `67108864`, then compare equal and are printed with one type.

use crate::schema::matches_shape;
use crate::schema_types::{ScalarType, ValueShape};
use crate::units;
use crate::yaml_tree::{Node, Value};

/// Converts every value in a long-syntax compose tree to the type that the schema `shape` specifies, such as `"true"`
/// to `true`. Values that cannot be converted stay as written.
pub(crate) fn coerce_to_schema(node: &mut Node, shape: &ValueShape) {
    match shape {
        ValueShape::Any => {}
        _ if node.is_null() => {}
        ValueShape::Scalar => {
            if let Some(text) = node.as_text() {
                node.value = Value::Text(text);
            }
        }
        ValueShape::Typed(kind) => {
            if let Some(value) = coerce_scalar(node, *kind) {
                node.value = value;
            }
        }
        ValueShape::Words => coerce_list_items(node, &ValueShape::Scalar),
        ValueShape::List(of) => coerce_list_items(node, of),
        ValueShape::Pairs => {
            coerce_list_items(node, &ValueShape::Scalar);
            coerce_map_values(node, &ValueShape::Scalar);
        }
        ValueShape::Names(of) => coerce_map_values(node, of),
        ValueShape::Table(keys) => {
            for (key, entry) in node.as_map_mut().into_iter().flatten() {
                if let Some(known) = keys.iter().find(|known| known.name == key) {
                    coerce_to_schema(&mut entry.node, &known.shape);
                }
            }
        }
        ValueShape::Either(shapes) => {
            if let Some(shape) = shapes.iter().find(|shape| matches_shape(node, shape)) {
                coerce_to_schema(node, shape);
            }
        }
    }
}

fn coerce_list_items(node: &mut Node, of: &ValueShape) {
    if let Value::List(items) = &mut node.value {
        items.iter_mut().for_each(|item| coerce_to_schema(item, of));
    } else if node.is_scalar() {
        coerce_to_schema(node, &ValueShape::Scalar);
    }
}

fn coerce_map_values(node: &mut Node, of: &ValueShape) {
    node.as_map_mut().into_iter().flatten().for_each(|(_, entry)| coerce_to_schema(&mut entry.node, of));
}

fn coerce_scalar(node: &Node, kind: ScalarType) -> Option<Value> {
    Some(match kind {
        ScalarType::Flag => Value::Bool(node.as_bool().ok()?),
        ScalarType::Integer => Value::Int(node.as_int().ok()?),
        ScalarType::Number => match node.as_float().ok()? {
            whole if whole.fract() == 0.0 && whole.abs() < 1e15 => Value::Int(whole as i64),
            number => Value::Float(number),
        },
        ScalarType::Bytes => {
            Value::Text(units::parse_byte_size(node).map_or_else(|_| node.as_text(), |size| Some(size.to_string()))?)
        }
        ScalarType::Duration => {
            Value::Text(skep_units::duration::format_go_duration(units::parse_duration_ns(node).ok()?))
        }
        ScalarType::Mode => Value::Text(format!("{:04o}", units::parse_file_mode(node).ok()?)),
    })
}
