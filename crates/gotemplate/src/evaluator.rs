//! Evaluates a parsed template.

use crate::parse::{BranchNode, Operand, OperandKind, Pipeline, SyntaxNode, SyntaxTree};
use crate::value::{TemplateFunction, Value};
use crate::{FunctionRegistry, RenderLimits, go_fmt};
use std::ops::ControlFlow;
use std::sync::Arc;

/// Maximum depth of nested templates and blocks. Deeper than any real template, and safe for the stack.
const DEPTH_MAX: usize = 150;
/// For a template function call, the number of bytes of text in its arguments or result that count as one evaluation
/// step. Rendering fails when a template exceeds its step limit.
const BYTES_PER_STEP: usize = 64;

/// An execution error, with its position in the template.
pub(crate) struct EvalError {
    pub(crate) at: usize,
    /// The start of the failing operand or command in the source.
    pub(crate) begin: usize,
    pub(crate) end: usize,
    pub(crate) why: String,
}

type EvalResult<T = ()> = Result<T, EvalError>;

/// Loop control flow: `Break(true)` is `break` and `Break(false)` is `continue`.
type LoopControl = ControlFlow<bool>;

pub(crate) struct Evaluator<'a> {
    pub(crate) text: &'a str,
    pub(crate) tree: &'a SyntaxTree,
    pub(crate) functions: &'a FunctionRegistry,
    pub(crate) limits: RenderLimits,
    pub(crate) missing_key_is_error: bool,
    pub(crate) out: String,
    variables: Vec<(String, Value)>,
    steps: usize,
    depth: usize,
}

impl<'a> Evaluator<'a> {
    pub(crate) fn new(
        text: &'a str,
        tree: &'a SyntaxTree,
        functions: &'a FunctionRegistry,
        limits: RenderLimits,
        missing_key_is_error: bool,
    ) -> Self {
        let out = String::new();
        let variables = Vec::new();
        Self { text, tree, functions, limits, missing_key_is_error, out, variables, steps: 0, depth: 0 }
    }

    pub(crate) fn render_template(mut self, data: &Value) -> EvalResult<String> {
        self.variables.push(("$".into(), data.clone()));
        let tree = self.tree;
        let _ended = self.eval_nodes(&tree.main, data)?;
        Ok(self.out)
    }

    fn eval_nodes(&mut self, nodes: &[SyntaxNode], dot: &Value) -> EvalResult<LoopControl> {
        for node in nodes {
            self.count_step(0, 0)?;
            let flow = match node {
                SyntaxNode::Text(text) => {
                    self.write_output(text)?;
                    LoopControl::Continue(())
                }
                SyntaxNode::Action(pipe) => {
                    let value = self.eval_pipeline(pipe, dot)?;
                    if pipe.variables.is_empty() {
                        self.write_output(&format_action_output(&value))?;
                    }
                    LoopControl::Continue(())
                }
                SyntaxNode::If(branch) => self.eval_branch(branch, dot, false)?,
                SyntaxNode::With(branch) => self.eval_branch(branch, dot, true)?,
                SyntaxNode::Range(branch) => self.eval_range(branch, dot)?,
                SyntaxNode::Template { span, name, data } => {
                    self.eval_template(*span, name, data.as_ref(), dot)?;
                    LoopControl::Continue(())
                }
                SyntaxNode::Break => LoopControl::Break(true),
                SyntaxNode::Continue => LoopControl::Break(false),
            };
            if flow.is_break() {
                return Ok(flow);
            }
        }
        Ok(LoopControl::Continue(()))
    }

    /// Counts one evaluation step and enforces the step limit, so that nested loops terminate.
    fn count_step(&mut self, begin: usize, end: usize) -> EvalResult {
        self.count_steps(1, begin, end)
    }

    /// Counts the text in `values`, a function's arguments or result, as extra evaluation steps towards the template's
    /// step limit. Size is counted because a function's time and memory use grow with it.
    fn charge_size_to_step_limit(&mut self, values: &[Value], term: &Operand) -> EvalResult {
        let length = |value: &Value| if let Value::Text(text) = value { text.len() } else { 0 };
        let bytes: usize = values.iter().map(length).sum();
        self.count_steps(bytes / BYTES_PER_STEP, term.begin, term.end)
    }

    fn count_steps(&mut self, steps: usize, begin: usize, end: usize) -> EvalResult {
        self.steps = self.steps.saturating_add(steps);
        match self.steps > self.limits.steps {
            true => Err(EvalError { at: begin, begin, end, why: format!("more than {} steps", self.limits.steps) }),
            false => Ok(()),
        }
    }

    fn write_output(&mut self, text: &str) -> EvalResult {
        if self.out.len() + text.len() > self.limits.output_bytes {
            let why = format!("the result is larger than {} bytes", self.limits.output_bytes);
            return Err(EvalError { at: 0, begin: 0, end: 0, why });
        }
        self.out.push_str(text);
        Ok(())
    }

    fn eval_with_depth_limit<T>(&mut self, at: usize, run: impl FnOnce(&mut Self) -> EvalResult<T>) -> EvalResult<T> {
        if self.depth == DEPTH_MAX {
            return Err(EvalError { at, begin: at, end: at, why: "exceeded maximum template depth".into() });
        }
        self.depth += 1;
        let variables = self.variables.len();
        let done = run(self);
        self.variables.truncate(variables);
        self.depth -= 1;
        done
    }

    fn eval_branch(&mut self, branch: &BranchNode, dot: &Value, is_with: bool) -> EvalResult<LoopControl> {
        self.eval_with_depth_limit(0, |run| {
            let value = run.eval_pipeline(&branch.pipe, dot)?;
            match value.is_truthy() {
                true => run.eval_nodes(&branch.then, if is_with { &value } else { dot }),
                false => run.eval_nodes(&branch.otherwise, dot),
            }
        })
    }

    fn eval_range(&mut self, branch: &BranchNode, dot: &Value) -> EvalResult<LoopControl> {
        self.eval_with_depth_limit(0, |run| {
            let value = run.eval_pipeline(&branch.pipe, dot)?;
            let count = |number: usize| Value::Int(i128::try_from(number).unwrap_or(i128::MAX));
            let mut items: Box<dyn Iterator<Item = (Value, Value)>> = match value.underlying_value() {
                Value::Nil | Value::NilList => Box::new(std::iter::empty()),
                Value::List(list) => Box::new(list.iter().enumerate().map(|(at, item)| (count(at), item.clone()))),
                Value::Bytes(bytes) => {
                    Box::new(bytes.iter().enumerate().map(|(at, byte)| (count(at), Value::Int((*byte).into()))))
                }
                Value::Map(map) => {
                    Box::new(map.entries.iter().map(|(key, item)| (Value::new_string(key), item.clone())))
                }
                Value::Int(end) => Box::new((0..*end).map(|number| (Value::Int(number), Value::Int(number)))),
                other => {
                    let why = format!("range can't iterate over {}", go_fmt::format_default(other));
                    return Err(pipeline_error(&branch.pipe, why));
                }
            };
            let Some(first) = items.next() else { return run.eval_nodes(&branch.otherwise, dot) };
            let variables = run.variables.len();
            for (key, item) in std::iter::once(first).chain(items) {
                run.count_step(0, 0)?;
                run.set_loop_variables(&branch.pipe, &key, &item);
                let flow = run.eval_nodes(&branch.then, &item)?;
                run.variables.truncate(variables);
                if flow == LoopControl::Break(true) {
                    break;
                }
            }
            Ok(LoopControl::Continue(()))
        })
    }

    fn set_loop_variables(&mut self, pipe: &Pipeline, key: &Value, item: &Value) {
        let values = match pipe.variables.len() {
            2 => vec![key, item],
            _ => vec![item],
        };
        for (name, value) in pipe.variables.iter().zip(values) {
            self.set_variable(name, value.clone(), pipe.assigns);
        }
    }

    fn eval_template(
        &mut self,
        (at, begin, end): (usize, usize, usize),
        name: &str,
        data: Option<&Pipeline>,
        dot: &Value,
    ) -> EvalResult {
        let tree = self.tree;
        let Some(nodes) = tree.named.get(name) else {
            return Err(EvalError {
                at,
                begin,
                end,
                why: format!("template {} not defined", go_fmt::quote_go_string(name)),
            });
        };
        let data = data.map_or(Ok(Value::Nil), |pipe| self.eval_pipeline(pipe, dot))?;
        self.eval_with_depth_limit(at, |run| {
            let outer = std::mem::replace(&mut run.variables, vec![("$".into(), data.clone())]);
            let done = run.eval_nodes(nodes, &data);
            run.variables = outer;
            done.map(drop)
        })
    }

    fn set_variable(&mut self, name: &str, value: Value, assigns: bool) {
        match self.variables.iter_mut().rev().find(|(known, _)| assigns && known == name) {
            Some((_, known)) => *known = value,
            None => self.variables.push((name.to_owned(), value)),
        }
    }

    fn eval_pipeline(&mut self, pipe: &Pipeline, dot: &Value) -> EvalResult<Value> {
        let mut value = None;
        for command in &pipe.commands {
            value = Some(self.eval_command(command, dot, value)?);
        }
        let value = value.unwrap_or(Value::Nil);
        for name in &pipe.variables {
            self.set_variable(name, value.clone(), pipe.assigns);
        }
        Ok(value)
    }

    /// Evaluates one command of a pipeline. `last` is the previous command's result, passed as the final argument.
    fn eval_command(&mut self, terms: &[Operand], dot: &Value, last: Option<Value>) -> EvalResult<Value> {
        let [first, rest @ ..] = terms else { return Ok(Value::Nil) };
        self.count_step(first.begin, first.end)?;
        if let OperandKind::Function(name) = &first.kind {
            return self.eval_call(first, name, rest, dot, last);
        }
        let mut arguments = self.eval_operands(rest, dot)?;
        arguments.extend(last);
        match &first.kind {
            OperandKind::Nil => Err(operand_error(first, "nil is not a command")),
            _ => self.eval_operand(first, dot, &arguments),
        }
    }

    fn eval_operands(&mut self, terms: &[Operand], dot: &Value) -> EvalResult<Vec<Value>> {
        terms.iter().map(|term| self.eval_operand(term, dot, &[])).collect()
    }

    /// Evaluates an operand. If it ends in a method, as in `.Label "a"`, the method is called with `arguments`.
    fn eval_operand(&mut self, term: &Operand, dot: &Value, arguments: &[Value]) -> EvalResult<Value> {
        let (start, fields) = match &term.kind {
            OperandKind::Dot => (dot.clone(), &[][..]),
            OperandKind::Constant(value) => (value.clone(), &[][..]),
            OperandKind::Nil => (Value::Nil, &[][..]),
            OperandKind::Fields(fields) => (dot.clone(), &fields[..]),
            OperandKind::Variable(name, fields) => {
                let known = self.variables.iter().rev().find(|(known, _)| known == name);
                (known.map_or(Value::Nil, |(_, value)| value.clone()), &fields[..])
            }
            OperandKind::Inner(pipe, fields) => {
                (self.eval_with_depth_limit(term.begin, |run| run.eval_pipeline(pipe, dot))?, &fields[..])
            }
            OperandKind::Function(name) => return self.eval_call(term, name, &[], dot, None),
        };
        let Some((final_field, path)) = fields.split_last() else {
            return match arguments {
                [] => Ok(start),
                _ => {
                    let name = self.text.get(term.begin..term.end).unwrap_or_default().trim();
                    Err(operand_error(term, format!("can't give argument to non-function {name}")))
                }
            };
        };
        let mut value = start;
        for field in path {
            value = self.eval_field(term, &value, field, &[])?;
        }
        self.eval_field(term, &value, final_field, arguments)
    }

    fn eval_field(&self, term: &Operand, of: &Value, name: &str, arguments: &[Value]) -> EvalResult<Value> {
        let found = match of {
            Value::Nil if self.missing_key_is_error => {
                return Err(operand_error(
                    term,
                    format!("nil data; no entry for key {}", go_fmt::quote_go_string(name)),
                ));
            }
            Value::Nil => Some(Value::Nil),
            Value::NilPointer(kind) => {
                return Err(operand_error(term, format!("nil pointer evaluating {kind}.{name}")));
            }
            Value::Struct(body) => body.field(name).cloned(),
            Value::Map(map) => match map.entries.get(name) {
                None if self.missing_key_is_error => {
                    return Err(operand_error(
                        term,
                        format!("map has no entry for key {}", go_fmt::quote_go_string(name)),
                    ));
                }
                found => Some(found.cloned().unwrap_or(Value::Nil)),
            },
            Value::Shown(shown) => match &shown.plain {
                Value::Struct(body) => body.field(name).cloned(),
                _ => crate::time::look_up_method(shown, name),
            },
            _ => None,
        };
        match found {
            Some(Value::Method(method)) => method(arguments).map_err(|why| call_error(term, term.end, name, why)),
            Some(_) if !arguments.is_empty() => {
                Err(operand_error(term, format!("{name} has arguments but cannot be invoked as function")))
            }
            Some(value) => Ok(value),
            None => Err(operand_error(term, format!("can't evaluate field {name} in type {}", of.type_name()))),
        }
    }

    fn eval_call(
        &mut self,
        term: &Operand,
        name: &str,
        rest: &[Operand],
        dot: &Value,
        last: Option<Value>,
    ) -> EvalResult<Value> {
        if let "and" | "or" = name {
            return self.eval_and_or(term, name == "and", rest, dot, last);
        }
        let mut arguments = self.eval_operands(rest, dot)?;
        arguments.extend(last);
        let function: Option<TemplateFunction> = self.functions.get(name).map(Arc::clone);
        let function = function.ok_or_else(|| {
            operand_error(term, format!("{} is not a defined function", go_fmt::quote_go_string(name)))
        })?;
        let end = rest.last().map_or(term.end, |last| last.end);
        self.charge_size_to_step_limit(&arguments, term)?;
        let value = function(&arguments).map_err(|why| call_error(term, end, name, why))?;
        match &value {
            Value::Text(text) if text.len() > self.limits.output_bytes => {
                Err(operand_error(term, format!("the result is larger than {} bytes", self.limits.output_bytes)))
            }
            _ => {
                self.charge_size_to_step_limit(std::slice::from_ref(&value), term)?;
                Ok(value)
            }
        }
    }

    /// Evaluates `and` or `or` with short-circuiting.
    fn eval_and_or(
        &mut self,
        term: &Operand,
        all: bool,
        rest: &[Operand],
        dot: &Value,
        last: Option<Value>,
    ) -> EvalResult<Value> {
        let mut value = None;
        for operand in rest {
            let operand = self.eval_operand(operand, dot, &[])?;
            if operand.is_truthy() != all {
                return Ok(operand);
            }
            value = Some(operand);
        }
        let name = if all { "and" } else { "or" };
        last.or(value)
            .ok_or_else(|| operand_error(term, format!("wrong number of args for {name}: want at least 1 got 0")))
    }
}

/// Returns the text that an action prints for a value.
fn format_action_output(value: &Value) -> String {
    match value {
        Value::Nil => "<no value>".into(),
        other => go_fmt::format_default(other),
    }
}

fn operand_error(term: &Operand, why: impl Into<String>) -> EvalError {
    EvalError { at: term.at, begin: term.begin, end: term.end, why: why.into() }
}

/// Converts a function's error message to an evaluation error. The error quotes the whole call, or only the function's
/// name if the number of arguments was wrong.
fn call_error(term: &Operand, end: usize, name: &str, why: String) -> EvalError {
    match why.starts_with("wrong number of args") {
        true => operand_error(term, why),
        false => EvalError { end, ..operand_error(term, format!("error calling {name}: {why}")) },
    }
}

fn pipeline_error(pipe: &Pipeline, why: String) -> EvalError {
    match pipe.commands.first().and_then(|command| command.first()) {
        Some(term) => operand_error(term, why),
        None => EvalError { at: 0, begin: 0, end: 0, why },
    }
}
