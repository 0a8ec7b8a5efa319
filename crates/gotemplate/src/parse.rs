//! Parses template tokens into a syntax tree.

use crate::Value;
use crate::scan::{Fault, Kind, Token, number_value};
use std::collections::BTreeMap;

/// Maximum nesting of blocks and parentheses, which bounds the recursion of the parser and evaluator.
const NESTING_MAX: usize = 64;

/// A parsed template and the named templates it defines.
pub(crate) struct Tree {
    pub(crate) main: Vec<Node>,
    pub(crate) named: BTreeMap<String, Vec<Node>>,
}

pub(crate) enum Node {
    Text(String),
    Action(Pipe),
    If(Branch),
    With(Branch),
    Range(Branch),
    /// A template call. `span` holds the offsets of its name, its start and its end.
    Template {
        span: (usize, usize, usize),
        name: String,
        data: Option<Pipe>,
    },
    Break,
    Continue,
}

pub(crate) struct Branch {
    pub(crate) pipe: Pipe,
    pub(crate) then: Vec<Node>,
    pub(crate) otherwise: Vec<Node>,
}

#[derive(Default)]
pub(crate) struct Pipe {
    /// The variables that the pipeline sets, including their `$`.
    pub(crate) variables: Vec<String>,
    /// Whether the variables are assigned (`=`) rather than declared (`:=`).
    pub(crate) assigns: bool,
    pub(crate) commands: Vec<Vec<Term>>,
}

/// An operand, with its position in the source for error messages.
pub(crate) struct Term {
    pub(crate) begin: usize,
    pub(crate) end: usize,
    /// The position that Go reports: that of the second field, if there is one.
    pub(crate) at: usize,
    pub(crate) kind: TermKind,
}

pub(crate) enum TermKind {
    Dot,
    Constant(Value),
    /// `nil`, which is valid only as a function argument.
    Nil,
    /// A field path such as `.A.B`.
    Fields(Vec<String>),
    /// A variable with a field path, such as `$x.A.B`.
    Variable(String, Vec<String>),
    Function(String),
    /// A parenthesized pipeline with a field path, such as `(pipe).A.B`.
    Inner(Box<Pipe>, Vec<String>),
}

/// The token that ends a list of nodes.
enum Stop {
    Text,
    End,
    Else(Option<&'static str>),
}

pub(crate) struct Parser<'a> {
    tokens: &'a [Token],
    next: usize,
    length: usize,
    is_function: &'a dyn Fn(&str) -> bool,
    variables: Vec<String>,
    named: BTreeMap<String, Vec<Node>>,
    nesting: usize,
    loops: usize,
}

type Parsed<T> = Result<T, Fault>;

/// Parses the tokens of a template of `length` bytes.
///
/// # Errors
/// The first syntax error, with its position.
pub(crate) fn parse(tokens: &[Token], length: usize, is_function: &dyn Fn(&str) -> bool) -> Parsed<Tree> {
    let variables = vec!["$".to_owned()];
    let mut parser =
        Parser { tokens, next: 0, length, is_function, variables, named: BTreeMap::new(), nesting: 0, loops: 0 };
    let (main, end) = parser.nodes()?;
    match end {
        Stop::Text => Ok(Tree { main, named: parser.named }),
        Stop::End => Err((parser.at(), "unexpected {{end}}".into())),
        Stop::Else(_) => Err((parser.at(), "unexpected {{else}}".into())),
    }
}

impl Parser<'_> {
    fn peek(&self) -> Option<&Kind> {
        self.tokens.get(self.next).map(|token| &token.kind)
    }

    /// Returns the offset of the next token.
    fn at(&self) -> usize {
        self.tokens.get(self.next).map_or(self.length, |token| token.at)
    }

    fn take(&mut self) -> Option<Kind> {
        let kind = self.peek().cloned();
        self.next += 1;
        kind
    }

    fn skip_space(&mut self) {
        while self.peek() == Some(&Kind::Space) {
            self.next += 1;
        }
    }

    fn fault<T>(&self, why: impl Into<String>) -> Parsed<T> {
        Err((self.at(), why.into()))
    }

    fn unexpected<T>(&self, place: &str) -> Parsed<T> {
        let what = self.peek().map_or_else(|| "EOF".to_owned(), describe);
        self.fault(format!("unexpected {what} in {place}"))
    }

    fn nested<T>(&mut self, parse: impl FnOnce(&mut Self) -> Parsed<T>) -> Parsed<T> {
        if self.nesting == NESTING_MAX {
            return self.fault(format!("more than {NESTING_MAX} blocks and parentheses within one another"));
        }
        self.nesting += 1;
        let parsed = parse(self);
        self.nesting -= 1;
        parsed
    }

    /// Reads nodes up to `{{end}}`, `{{else}}` or the end of the text.
    fn nodes(&mut self) -> Parsed<(Vec<Node>, Stop)> {
        let mut nodes = Vec::new();
        loop {
            match self.take() {
                None => return Ok((nodes, Stop::Text)),
                Some(Kind::Text(text)) => nodes.push(Node::Text(text)),
                Some(_) => {
                    self.skip_space();
                    if let Some(end) = self.action(&mut nodes)? {
                        return Ok((nodes, end));
                    }
                }
            }
        }
    }

    fn action(&mut self, nodes: &mut Vec<Node>) -> Parsed<Option<Stop>> {
        let word = match self.peek() {
            Some(Kind::Word(word)) => word.clone(),
            _ => String::new(),
        };
        let at = self.at();
        if matches!(
            &*word,
            "if" | "with" | "range" | "define" | "block" | "template" | "end" | "else" | "break" | "continue"
        ) {
            self.next += 1;
            self.skip_space();
        }
        match &*word {
            "if" => nodes.push(Node::If(self.branch("if")?)),
            "with" => nodes.push(Node::With(self.branch("with")?)),
            "range" => nodes.push(Node::Range(self.branch("range")?)),
            "define" => self.definition()?,
            "block" => nodes.push(self.block()?),
            "template" => nodes.push(self.template()?),
            "end" => {
                self.close("end")?;
                return Ok(Some(Stop::End));
            }
            "else" => return self.otherwise().map(Some),
            "break" | "continue" => {
                self.close(&word)?;
                if self.loops == 0 {
                    return Err((at, format!("{{{{{word}}}}} outside {{{{range}}}}")));
                }
                nodes.push(if word == "break" { Node::Break } else { Node::Continue });
            }
            _ => {
                let pipe = self.pipe("command", &Kind::Close)?;
                nodes.push(Node::Action(pipe));
            }
        }
        Ok(None)
    }

    fn close(&mut self, place: &str) -> Parsed<()> {
        self.skip_space();
        match self.peek() {
            Some(Kind::Close) => {
                self.next += 1;
                Ok(())
            }
            _ => self.unexpected(place),
        }
    }

    fn otherwise(&mut self) -> Parsed<Stop> {
        let next = match self.peek() {
            Some(Kind::Word(word)) if word == "if" => "if",
            Some(Kind::Word(word)) if word == "with" => "with",
            _ => {
                self.close("else")?;
                return Ok(Stop::Else(None));
            }
        };
        self.next += 1;
        self.skip_space();
        Ok(Stop::Else(Some(next)))
    }

    /// Parses an `if`, `with` or `range` block up to its `{{end}}`.
    fn branch(&mut self, keyword: &'static str) -> Parsed<Branch> {
        let variables = self.variables.len();
        let branch = self.nested(|parser| {
            let pipe = parser.pipe(keyword, &Kind::Close)?;
            let is_loop = usize::from(keyword == "range");
            parser.loops += is_loop;
            let then = parser.nodes();
            parser.loops -= is_loop;
            let (then, end) = then?;
            let otherwise = match end {
                Stop::End => Vec::new(),
                Stop::Else(None) => match parser.nodes()? {
                    (nodes, Stop::End) => nodes,
                    (_, Stop::Else(_)) => return parser.fault("expected end; found {{else}}"),
                    (_, Stop::Text) => return parser.fault("unexpected EOF"),
                },
                Stop::Else(Some(next)) if next == keyword => {
                    let inner = parser.branch(next)?;
                    vec![if next == "if" { Node::If(inner) } else { Node::With(inner) }]
                }
                Stop::Else(Some(next)) => return parser.fault(format!("unexpected <{next}> in else")),
                Stop::Text => return parser.fault("unexpected EOF"),
            };
            Ok(Branch { pipe, then, otherwise })
        })?;
        self.variables.truncate(variables);
        Ok(branch)
    }

    fn name(&mut self, place: &str) -> Parsed<String> {
        match self.peek() {
            Some(Kind::Quoted(name)) => {
                let name = name.clone();
                self.next += 1;
                self.skip_space();
                Ok(name)
            }
            _ => self.unexpected(place),
        }
    }

    /// Parses the body of a named template, which sees no variables except its own `$`.
    fn body(&mut self, name: &str) -> Parsed<()> {
        let variables = std::mem::replace(&mut self.variables, vec!["$".to_owned()]);
        let loops = std::mem::take(&mut self.loops);
        let (nodes, end) = self.nested(Self::nodes)?;
        self.variables = variables;
        self.loops = loops;
        match end {
            Stop::End => {
                self.named.insert(name.to_owned(), nodes);
                Ok(())
            }
            Stop::Else(_) => self.fault("unexpected {{else}} in define clause"),
            Stop::Text => self.fault("unexpected EOF"),
        }
    }

    fn definition(&mut self) -> Parsed<()> {
        if self.nesting > 0 {
            return self.fault("unexpected {{define}}");
        }
        let name = self.name("define clause")?;
        self.close("define clause")?;
        self.body(&name)
    }

    fn block(&mut self) -> Parsed<Node> {
        let at = self.at();
        let name = self.name("block clause")?;
        let data = Some(self.pipe("block clause", &Kind::Close)?);
        self.body(&name)?;
        Ok(Node::Template { span: (at, at, at), name, data })
    }

    fn template(&mut self) -> Parsed<Node> {
        let at = self.at();
        let open = self.tokens[..self.next].iter().rfind(|token| token.kind == Kind::Open);
        let begin = open.map_or(at, |open| open.at);
        let name = self.name("template clause")?;
        let data = match self.peek() {
            Some(Kind::Close) => {
                self.next += 1;
                None
            }
            _ => Some(self.pipe("template clause", &Kind::Close)?),
        };
        // The closing braces were already consumed.
        let end = self.tokens[self.next - 1].at + 2;
        Ok(Node::Template { span: (at, begin, end), name, data })
    }

    /// Parses commands separated by `|`, consuming the closing `}}` or `)`.
    fn pipe(&mut self, place: &str, close: &Kind) -> Parsed<Pipe> {
        let mut pipe = Pipe::default();
        self.skip_space();
        self.declarations(place, &mut pipe)?;
        loop {
            let command = self.command(place)?;
            if command.is_empty() {
                let why = if pipe.commands.is_empty() { "missing value for" } else { "missing command in" };
                return self.fault(format!("{why} {place}"));
            }
            let begin = command[0].begin;
            let callable = !matches!(command[0].kind, TermKind::Dot | TermKind::Constant(_) | TermKind::Nil);
            if !pipe.commands.is_empty() && !callable {
                return Err((begin, format!("non executable command in pipeline stage {}", pipe.commands.len() + 1)));
            }
            pipe.commands.push(command);
            match self.peek() {
                Some(Kind::Pipe) => self.next += 1,
                Some(kind) if kind == close => {
                    self.next += 1;
                    return Ok(pipe);
                }
                _ => return self.unexpected(place),
            }
        }
    }

    /// Parses `$x :=`, `$x =`, or in a `range`, `$i, $x :=`.
    fn declarations(&mut self, place: &str, pipe: &mut Pipe) -> Parsed<()> {
        let begin = self.next;
        let mut names = Vec::new();
        while let Some(Kind::Variable(name)) = self.peek() {
            names.push(name.clone());
            self.next += 1;
            self.skip_space();
            match self.peek() {
                Some(Kind::Comma) if place == "range" && names.len() < 2 => {
                    self.next += 1;
                    self.skip_space();
                }
                Some(Kind::Comma) => return self.fault(format!("too many declarations in {place}")),
                Some(kind @ (Kind::Declare | Kind::Assign)) => {
                    pipe.assigns = *kind == Kind::Assign;
                    self.next += 1;
                    self.skip_space();
                    if pipe.assigns {
                        names.iter().try_for_each(|name| self.known(name))?;
                    } else {
                        self.variables.extend(names.iter().cloned());
                    }
                    pipe.variables = names;
                    return Ok(());
                }
                _ => break,
            }
        }
        self.next = begin;
        Ok(())
    }

    fn known(&self, name: &str) -> Parsed<()> {
        match self.variables.iter().any(|known| known == name) {
            true => Ok(()),
            false => self.fault(format!("undefined variable {}", crate::print::quote(name))),
        }
    }

    fn command(&mut self, place: &str) -> Parsed<Vec<Term>> {
        let mut terms = Vec::new();
        loop {
            self.skip_space();
            let begin = self.at();
            let Some(kind) = self.term(place)? else { return Ok(terms) };
            let at = match (&kind, self.peek()) {
                (TermKind::Fields(_) | TermKind::Variable(..), Some(Kind::Field(_))) => self.at(),
                _ => begin,
            };
            let kind = self.fields_after(kind)?;
            terms.push(Term { begin, end: self.at(), at, kind });
            if !matches!(self.peek(), Some(Kind::Space | Kind::Pipe | Kind::Close | Kind::RightParen)) {
                return self.unexpected("operand");
            }
        }
    }

    fn term(&mut self, place: &str) -> Parsed<Option<TermKind>> {
        let Some(kind) = self.peek().cloned() else { return self.unexpected(place) };
        let term = match kind {
            Kind::Dot => TermKind::Dot,
            Kind::Field(name) => TermKind::Fields(vec![name]),
            Kind::Variable(name) => {
                self.known(&name)?;
                TermKind::Variable(name, Vec::new())
            }
            Kind::Number(digits) => TermKind::Constant(number_value(&digits).unwrap_or(Value::Int(0))),
            Kind::Character(letter) => TermKind::Constant(Value::Int(u32::from(letter).into())),
            Kind::Quoted(text) => TermKind::Constant(Value::text(text)),
            Kind::Word(word) => match &*word {
                "true" | "false" => TermKind::Constant(Value::Bool(word == "true")),
                "nil" => TermKind::Nil,
                _ if (self.is_function)(&word) => TermKind::Function(word),
                _ => return self.fault(format!("function {} not defined", crate::print::quote(&word))),
            },
            Kind::LeftParen => {
                self.next += 1;
                let pipe = self.nested(|parser| parser.pipe("parenthesized pipeline", &Kind::RightParen))?;
                return Ok(Some(TermKind::Inner(Box::new(pipe), Vec::new())));
            }
            Kind::Other(_) => return self.unexpected(place),
            _ => return Ok(None),
        };
        self.next += 1;
        Ok(Some(term))
    }

    /// Parses the fields that directly follow a term.
    fn fields_after(&mut self, term: TermKind) -> Parsed<TermKind> {
        let mut more = Vec::new();
        while let Some(Kind::Field(name)) = self.peek() {
            more.push(name.clone());
            self.next += 1;
        }
        if more.is_empty() {
            return Ok(term);
        }
        Ok(match term {
            TermKind::Fields(fields) => TermKind::Fields([fields, more].concat()),
            TermKind::Variable(name, _) => TermKind::Variable(name, more),
            TermKind::Inner(pipe, _) => TermKind::Inner(pipe, more),
            TermKind::Function(name) => {
                let end = self.at();
                let function = Term { begin: end, end, at: end, kind: TermKind::Function(name) };
                let pipe = Pipe { commands: vec![vec![function]], ..Pipe::default() };
                TermKind::Inner(Box::new(pipe), more)
            }
            TermKind::Dot | TermKind::Constant(_) | TermKind::Nil => {
                return self.fault(format!("unexpected . after term {}", crate::print::quote(&more[0])));
            }
        })
    }
}

fn describe(kind: &Kind) -> String {
    let named = |what: &str, text: &str| format!("{what} {}", crate::print::quote(text));
    match kind {
        Kind::Text(text) => named("text", text),
        Kind::Open => "\"{{\"".into(),
        Kind::Close => "\"}}\"".into(),
        Kind::Space => "blank".into(),
        Kind::Pipe => "\"|\"".into(),
        Kind::Comma => "\",\"".into(),
        Kind::Declare => "\":=\"".into(),
        Kind::Assign => "\"=\"".into(),
        Kind::LeftParen => "\"(\"".into(),
        Kind::RightParen => "\")\"".into(),
        Kind::Dot => "<.>".into(),
        Kind::Field(name) => format!("<.{name}>"),
        Kind::Variable(name) => named("variable", name),
        Kind::Word(word) => format!("<{word}>"),
        Kind::Number(digits) => named("number", digits),
        Kind::Character(letter) => named("character", &letter.to_string()),
        Kind::Quoted(text) => named("string", text),
        Kind::Other(letter) => crate::print::quote(&letter.to_string()),
    }
}
