//! Parses template tokens into a syntax tree.

use crate::Value;
use crate::scan::{SyntaxError, Token, TokenKind, number_value};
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
    /// A `{{template "name"}}` action. `span` holds three byte offsets in the source: of the name, of the call's start
    /// and of its end.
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
    /// The offset to report in errors. For a field chain such as `.A.B`, this is the offset of the second field, as in
    /// Go.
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
enum BlockEnd {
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

type ParseResult<T> = Result<T, SyntaxError>;

/// Parses the tokens of a template of `length` bytes.
///
/// # Errors
/// The first syntax error, with its position.
pub(crate) fn parse(tokens: &[Token], length: usize, is_function: &dyn Fn(&str) -> bool) -> ParseResult<Tree> {
    let variables = vec!["$".to_owned()];
    let mut parser =
        Parser { tokens, next: 0, length, is_function, variables, named: BTreeMap::new(), nesting: 0, loops: 0 };
    let (main, end) = parser.parse_nodes()?;
    match end {
        BlockEnd::Text => Ok(Tree { main, named: parser.named }),
        BlockEnd::End => Err((parser.next_offset(), "unexpected {{end}}".into())),
        BlockEnd::Else(_) => Err((parser.next_offset(), "unexpected {{else}}".into())),
    }
}

impl Parser<'_> {
    fn peek(&self) -> Option<&TokenKind> {
        self.tokens.get(self.next).map(|token| &token.kind)
    }

    /// Returns the offset of the next token.
    fn next_offset(&self) -> usize {
        self.tokens.get(self.next).map_or(self.length, |token| token.at)
    }

    fn take(&mut self) -> Option<TokenKind> {
        let kind = self.peek().cloned();
        self.next += 1;
        kind
    }

    fn skip_space(&mut self) {
        while self.peek() == Some(&TokenKind::Space) {
            self.next += 1;
        }
    }

    fn syntax_error<T>(&self, why: impl Into<String>) -> ParseResult<T> {
        Err((self.next_offset(), why.into()))
    }

    fn unexpected_token_error<T>(&self, place: &str) -> ParseResult<T> {
        let what = self.peek().map_or_else(|| "EOF".to_owned(), describe_token);
        self.syntax_error(format!("unexpected {what} in {place}"))
    }

    fn parse_nested<T>(&mut self, parse: impl FnOnce(&mut Self) -> ParseResult<T>) -> ParseResult<T> {
        if self.nesting == NESTING_MAX {
            return self.syntax_error(format!("more than {NESTING_MAX} nested blocks and parentheses"));
        }
        self.nesting += 1;
        let parsed = parse(self);
        self.nesting -= 1;
        parsed
    }

    /// Reads nodes up to `{{end}}`, `{{else}}` or the end of the text.
    fn parse_nodes(&mut self) -> ParseResult<(Vec<Node>, BlockEnd)> {
        let mut nodes = Vec::new();
        loop {
            match self.take() {
                None => return Ok((nodes, BlockEnd::Text)),
                Some(TokenKind::Text(text)) => nodes.push(Node::Text(text)),
                Some(_) => {
                    self.skip_space();
                    if let Some(end) = self.parse_action(&mut nodes)? {
                        return Ok((nodes, end));
                    }
                }
            }
        }
    }

    fn parse_action(&mut self, nodes: &mut Vec<Node>) -> ParseResult<Option<BlockEnd>> {
        let word = match self.peek() {
            Some(TokenKind::Word(word)) => word.clone(),
            _ => String::new(),
        };
        let at = self.next_offset();
        if matches!(
            &*word,
            "if" | "with" | "range" | "define" | "block" | "template" | "end" | "else" | "break" | "continue"
        ) {
            self.next += 1;
            self.skip_space();
        }
        match &*word {
            "if" => nodes.push(Node::If(self.parse_branch("if")?)),
            "with" => nodes.push(Node::With(self.parse_branch("with")?)),
            "range" => nodes.push(Node::Range(self.parse_branch("range")?)),
            "define" => self.parse_define()?,
            "block" => nodes.push(self.parse_block()?),
            "template" => nodes.push(self.parse_template_call()?),
            "end" => {
                self.expect_close("end")?;
                return Ok(Some(BlockEnd::End));
            }
            "else" => return self.parse_else().map(Some),
            "break" | "continue" => {
                self.expect_close(&word)?;
                if self.loops == 0 {
                    return Err((at, format!("{{{{{word}}}}} outside {{{{range}}}}")));
                }
                nodes.push(if word == "break" { Node::Break } else { Node::Continue });
            }
            _ => {
                let pipe = self.parse_pipeline("command", &TokenKind::Close)?;
                nodes.push(Node::Action(pipe));
            }
        }
        Ok(None)
    }

    fn expect_close(&mut self, place: &str) -> ParseResult<()> {
        self.skip_space();
        match self.peek() {
            Some(TokenKind::Close) => {
                self.next += 1;
                Ok(())
            }
            _ => self.unexpected_token_error(place),
        }
    }

    fn parse_else(&mut self) -> ParseResult<BlockEnd> {
        let next = match self.peek() {
            Some(TokenKind::Word(word)) if word == "if" => "if",
            Some(TokenKind::Word(word)) if word == "with" => "with",
            _ => {
                self.expect_close("else")?;
                return Ok(BlockEnd::Else(None));
            }
        };
        self.next += 1;
        self.skip_space();
        Ok(BlockEnd::Else(Some(next)))
    }

    /// Parses an `if`, `with` or `range` block up to its `{{end}}`.
    fn parse_branch(&mut self, keyword: &'static str) -> ParseResult<Branch> {
        let variables = self.variables.len();
        let branch = self.parse_nested(|parser| {
            let pipe = parser.parse_pipeline(keyword, &TokenKind::Close)?;
            let is_loop = usize::from(keyword == "range");
            parser.loops += is_loop;
            let then = parser.parse_nodes();
            parser.loops -= is_loop;
            let (then, end) = then?;
            let otherwise = match end {
                BlockEnd::End => Vec::new(),
                BlockEnd::Else(None) => match parser.parse_nodes()? {
                    (nodes, BlockEnd::End) => nodes,
                    (_, BlockEnd::Else(_)) => return parser.syntax_error("expected end; found {{else}}"),
                    (_, BlockEnd::Text) => return parser.syntax_error("unexpected EOF"),
                },
                BlockEnd::Else(Some(next)) if next == keyword => {
                    let inner = parser.parse_branch(next)?;
                    vec![if next == "if" { Node::If(inner) } else { Node::With(inner) }]
                }
                BlockEnd::Else(Some(next)) => return parser.syntax_error(format!("unexpected <{next}> in else")),
                BlockEnd::Text => return parser.syntax_error("unexpected EOF"),
            };
            Ok(Branch { pipe, then, otherwise })
        })?;
        self.variables.truncate(variables);
        Ok(branch)
    }

    fn parse_template_name(&mut self, place: &str) -> ParseResult<String> {
        match self.peek() {
            Some(TokenKind::Quoted(name)) => {
                let name = name.clone();
                self.next += 1;
                self.skip_space();
                Ok(name)
            }
            _ => self.unexpected_token_error(place),
        }
    }

    /// Parses the body of a named template, which sees no variables except its own `$`.
    fn parse_template_body(&mut self, name: &str) -> ParseResult<()> {
        let variables = std::mem::replace(&mut self.variables, vec!["$".to_owned()]);
        let loops = std::mem::take(&mut self.loops);
        let (nodes, end) = self.parse_nested(Self::parse_nodes)?;
        self.variables = variables;
        self.loops = loops;
        match end {
            BlockEnd::End => {
                self.named.insert(name.to_owned(), nodes);
                Ok(())
            }
            BlockEnd::Else(_) => self.syntax_error("unexpected {{else}} in define clause"),
            BlockEnd::Text => self.syntax_error("unexpected EOF"),
        }
    }

    fn parse_define(&mut self) -> ParseResult<()> {
        if self.nesting > 0 {
            return self.syntax_error("unexpected {{define}}");
        }
        let name = self.parse_template_name("define clause")?;
        self.expect_close("define clause")?;
        self.parse_template_body(&name)
    }

    fn parse_block(&mut self) -> ParseResult<Node> {
        let at = self.next_offset();
        let name = self.parse_template_name("block clause")?;
        let data = Some(self.parse_pipeline("block clause", &TokenKind::Close)?);
        self.parse_template_body(&name)?;
        Ok(Node::Template { span: (at, at, at), name, data })
    }

    fn parse_template_call(&mut self) -> ParseResult<Node> {
        let at = self.next_offset();
        let open = self.tokens[..self.next].iter().rfind(|token| token.kind == TokenKind::Open);
        let begin = open.map_or(at, |open| open.at);
        let name = self.parse_template_name("template clause")?;
        let data = match self.peek() {
            Some(TokenKind::Close) => {
                self.next += 1;
                None
            }
            _ => Some(self.parse_pipeline("template clause", &TokenKind::Close)?),
        };
        // The closing braces were already consumed.
        let end = self.tokens[self.next - 1].at + 2;
        Ok(Node::Template { span: (at, begin, end), name, data })
    }

    /// Parses commands separated by `|`, consuming the closing `}}` or `)`.
    fn parse_pipeline(&mut self, place: &str, close: &TokenKind) -> ParseResult<Pipe> {
        let mut pipe = Pipe::default();
        self.skip_space();
        self.parse_declarations(place, &mut pipe)?;
        loop {
            let command = self.parse_command(place)?;
            if command.is_empty() {
                let why = if pipe.commands.is_empty() { "missing value for" } else { "missing command in" };
                return self.syntax_error(format!("{why} {place}"));
            }
            let begin = command[0].begin;
            let callable = !matches!(command[0].kind, TermKind::Dot | TermKind::Constant(_) | TermKind::Nil);
            if !pipe.commands.is_empty() && !callable {
                return Err((begin, format!("non executable command in pipeline stage {}", pipe.commands.len() + 1)));
            }
            pipe.commands.push(command);
            match self.peek() {
                Some(TokenKind::Pipe) => self.next += 1,
                Some(kind) if kind == close => {
                    self.next += 1;
                    return Ok(pipe);
                }
                _ => return self.unexpected_token_error(place),
            }
        }
    }

    /// Parses `$x :=`, `$x =`, or in a `range`, `$i, $x :=`.
    fn parse_declarations(&mut self, place: &str, pipe: &mut Pipe) -> ParseResult<()> {
        let begin = self.next;
        let mut names = Vec::new();
        while let Some(TokenKind::Variable(name)) = self.peek() {
            names.push(name.clone());
            self.next += 1;
            self.skip_space();
            match self.peek() {
                Some(TokenKind::Comma) if place == "range" && names.len() < 2 => {
                    self.next += 1;
                    self.skip_space();
                }
                Some(TokenKind::Comma) => return self.syntax_error(format!("too many declarations in {place}")),
                Some(kind @ (TokenKind::Declare | TokenKind::Assign)) => {
                    pipe.assigns = *kind == TokenKind::Assign;
                    self.next += 1;
                    self.skip_space();
                    if pipe.assigns {
                        names.iter().try_for_each(|name| self.check_variable_declared(name))?;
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

    fn check_variable_declared(&self, name: &str) -> ParseResult<()> {
        match self.variables.iter().any(|known| known == name) {
            true => Ok(()),
            false => self.syntax_error(format!("undefined variable {}", crate::print::quote(name))),
        }
    }

    fn parse_command(&mut self, place: &str) -> ParseResult<Vec<Term>> {
        let mut terms = Vec::new();
        loop {
            self.skip_space();
            let begin = self.next_offset();
            let Some(kind) = self.parse_term(place)? else { return Ok(terms) };
            let at = match (&kind, self.peek()) {
                (TermKind::Fields(_) | TermKind::Variable(..), Some(TokenKind::Field(_))) => self.next_offset(),
                _ => begin,
            };
            let kind = self.parse_field_chain(kind)?;
            terms.push(Term { begin, end: self.next_offset(), at, kind });
            if !matches!(
                self.peek(),
                Some(TokenKind::Space | TokenKind::Pipe | TokenKind::Close | TokenKind::RightParen)
            ) {
                return self.unexpected_token_error("operand");
            }
        }
    }

    fn parse_term(&mut self, place: &str) -> ParseResult<Option<TermKind>> {
        let Some(kind) = self.peek().cloned() else { return self.unexpected_token_error(place) };
        let term = match kind {
            TokenKind::Dot => TermKind::Dot,
            TokenKind::Field(name) => TermKind::Fields(vec![name]),
            TokenKind::Variable(name) => {
                self.check_variable_declared(&name)?;
                TermKind::Variable(name, Vec::new())
            }
            TokenKind::Number(digits) => TermKind::Constant(number_value(&digits).unwrap_or(Value::Int(0))),
            TokenKind::Character(letter) => TermKind::Constant(Value::Int(u32::from(letter).into())),
            TokenKind::Quoted(text) => TermKind::Constant(Value::text(text)),
            TokenKind::Word(word) => match &*word {
                "true" | "false" => TermKind::Constant(Value::Bool(word == "true")),
                "nil" => TermKind::Nil,
                _ if (self.is_function)(&word) => TermKind::Function(word),
                _ => return self.syntax_error(format!("function {} not defined", crate::print::quote(&word))),
            },
            TokenKind::LeftParen => {
                self.next += 1;
                let pipe = self
                    .parse_nested(|parser| parser.parse_pipeline("parenthesized pipeline", &TokenKind::RightParen))?;
                return Ok(Some(TermKind::Inner(Box::new(pipe), Vec::new())));
            }
            TokenKind::Other(_) => return self.unexpected_token_error(place),
            _ => return Ok(None),
        };
        self.next += 1;
        Ok(Some(term))
    }

    /// Parses the field accesses that follow the operand `term`, such as `.A.B` in `$x.A.B`.
    fn parse_field_chain(&mut self, term: TermKind) -> ParseResult<TermKind> {
        let mut more = Vec::new();
        while let Some(TokenKind::Field(name)) = self.peek() {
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
                let end = self.next_offset();
                let function = Term { begin: end, end, at: end, kind: TermKind::Function(name) };
                let pipe = Pipe { commands: vec![vec![function]], ..Pipe::default() };
                TermKind::Inner(Box::new(pipe), more)
            }
            TermKind::Dot | TermKind::Constant(_) | TermKind::Nil => {
                return self.syntax_error(format!("unexpected . after term {}", crate::print::quote(&more[0])));
            }
        })
    }
}

fn describe_token(kind: &TokenKind) -> String {
    let named = |what: &str, text: &str| format!("{what} {}", crate::print::quote(text));
    match kind {
        TokenKind::Text(text) => named("text", text),
        TokenKind::Open => "\"{{\"".into(),
        TokenKind::Close => "\"}}\"".into(),
        TokenKind::Space => "blank".into(),
        TokenKind::Pipe => "\"|\"".into(),
        TokenKind::Comma => "\",\"".into(),
        TokenKind::Declare => "\":=\"".into(),
        TokenKind::Assign => "\"=\"".into(),
        TokenKind::LeftParen => "\"(\"".into(),
        TokenKind::RightParen => "\")\"".into(),
        TokenKind::Dot => "<.>".into(),
        TokenKind::Field(name) => format!("<.{name}>"),
        TokenKind::Variable(name) => named("variable", name),
        TokenKind::Word(word) => format!("<{word}>"),
        TokenKind::Number(digits) => named("number", digits),
        TokenKind::Character(letter) => named("character", &letter.to_string()),
        TokenKind::Quoted(text) => named("string", text),
        TokenKind::Other(letter) => crate::print::quote(&letter.to_string()),
    }
}
