//! Converts values to the types that the Compose Specification gives them. `"true"` and `true`, or `64m` and
//! `67108864`, then compare equal and are printed with one type.

use crate::schema::matches_shape;
use crate::shape::{Shape, Type};
use crate::tree::{Node, Value};
use crate::units;

/// Converts every value in a long-syntax compose tree to the type that the schema `shape` specifies, such as `"true"`
/// to `true`. Values that cannot be converted stay as written.
pub(crate) fn coerce_to_schema(node: &mut Node, shape: &Shape) {
    match shape {
        Shape::Any => {}
        _ if node.is_null() => {}
        Shape::Scalar => {
            if let Some(text) = node.as_text() {
                node.value = Value::Text(text);
            }
        }
        Shape::Typed(kind) => {
            if let Some(value) = coerce_scalar(node, *kind) {
                node.value = value;
            }
        }
        Shape::Words => items(node, &Shape::Scalar),
        Shape::List(of) => items(node, of),
        Shape::Pairs => {
            items(node, &Shape::Scalar);
            coerce_map_values(node, &Shape::Scalar);
        }
        Shape::Names(of) => coerce_map_values(node, of),
        Shape::Table(keys) => {
            for (key, entry) in node.map_mut().into_iter().flatten() {
                if let Some(known) = keys.iter().find(|known| known.name == key) {
                    coerce_to_schema(&mut entry.node, &known.shape);
                }
            }
        }
        Shape::Either(shapes) => {
            if let Some(shape) = shapes.iter().find(|shape| matches_shape(node, shape)) {
                coerce_to_schema(node, shape);
            }
        }
    }
}

fn items(node: &mut Node, of: &Shape) {
    if let Value::List(items) = &mut node.value {
        items.iter_mut().for_each(|item| coerce_to_schema(item, of));
    } else if node.is_scalar() {
        coerce_to_schema(node, &Shape::Scalar);
    }
}

fn coerce_map_values(node: &mut Node, of: &Shape) {
    node.map_mut().into_iter().flatten().for_each(|(_, entry)| coerce_to_schema(&mut entry.node, of));
}

fn coerce_scalar(node: &Node, kind: Type) -> Option<Value> {
    Some(match kind {
        Type::Flag => Value::Bool(node.as_bool().ok()?),
        Type::Integer => Value::Int(node.as_int().ok()?),
        Type::Number => match node.as_float().ok()? {
            whole if whole.fract() == 0.0 && whole.abs() < 1e15 => Value::Int(whole as i64),
            number => Value::Float(number),
        },
        Type::Bytes => Value::Text(units::bytes(node).map_or_else(|_| node.as_text(), |size| Some(size.to_string()))?),
        Type::Duration => Value::Text(skep_units::duration::text(units::duration_ns(node).ok()?)),
        Type::Mode => Value::Text(format!("{:04o}", units::file_mode(node).ok()?)),
    })
}
