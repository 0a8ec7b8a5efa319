//! Parses template tokens into a syntax tree.

use crate::Value;
use crate::lexer::{SyntaxError, Token, TokenKind, parse_number_literal};
use std::collections::BTreeMap;

/// Maximum nesting of blocks and parentheses, which bounds the recursion of the parser and evaluator.
const NESTING_MAX: usize = 64;

/// A parsed template and the named templates it defines.
pub(crate) struct SyntaxTree {
    pub(crate) main: Vec<SyntaxNode>,
    pub(crate) named: BTreeMap<String, Vec<SyntaxNode>>,
}

pub(crate) enum SyntaxNode {
    Text(String),
    Action(Pipeline),
    If(BranchNode),
    With(BranchNode),
    Range(BranchNode),
    /// A `{{template "name"}}` action. `span` holds three byte offsets in the source: that of the name, the start of
    /// the call and the end of the call.
    Template {
        span: (usize, usize, usize),
        name: String,
        data: Option<Pipeline>,
    },
    Break,
    Continue,
}

pub(crate) struct BranchNode {
    pub(crate) pipe: Pipeline,
    pub(crate) then: Vec<SyntaxNode>,
    pub(crate) otherwise: Vec<SyntaxNode>,
}

#[derive(Default)]
pub(crate) struct Pipeline {
    /// The variables that the pipeline sets, including their `$`.
    pub(crate) variables: Vec<String>,
    /// Whether the variables are assigned (`=`) rather than declared (`:=`).
    pub(crate) assigns: bool,
    pub(crate) commands: Vec<Vec<Operand>>,
}

/// An operand, with its position in the source for error messages.
pub(crate) struct Operand {
    pub(crate) begin: usize,
    pub(crate) end: usize,
    /// The offset to report in errors. For a field chain such as `.A.B`, this is the offset of the second field, as in
    /// Go.
    pub(crate) at: usize,
    pub(crate) kind: OperandKind,
}

pub(crate) enum OperandKind {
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
    Inner(Box<Pipeline>, Vec<String>),
}

/// The token that ends a list of nodes.
enum BlockTerminator {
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
    named: BTreeMap<String, Vec<SyntaxNode>>,
    nesting: usize,
    loops: usize,
}

type ParseResult<T> = Result<T, SyntaxError>;

/// Parses the tokens of a template of `length` bytes.
///
/// # Errors
/// The first syntax error, with its position.
pub(crate) fn parse(tokens: &[Token], length: usize, is_function: &dyn Fn(&str) -> bool) -> ParseResult<SyntaxTree> {
    let variables = vec!["$".to_owned()];
    let mut parser =
        Parser { tokens, next: 0, length, is_function, variables, named: BTreeMap::new(), nesting: 0, loops: 0 };
    let (main, end) = parser.parse_nodes()?;
    match end {
        BlockTerminator::Text => Ok(SyntaxTree { main, named: parser.named }),
        BlockTerminator::End => Err((parser.next_token_offset(), "unexpected {{end}}".into())),
        BlockTerminator::Else(_) => Err((parser.next_token_offset(), "unexpected {{else}}".into())),
    }
}

impl Parser<'_> {
    fn peek(&self) -> Option<&TokenKind> {
        self.tokens.get(self.next).map(|token| &token.kind)
    }

    /// Returns the offset of the next token.
    fn next_token_offset(&self) -> usize {
        self.tokens.get(self.next).map_or(self.length, |token| token.at)
    }

    fn next_token(&mut self) -> Option<TokenKind> {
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
        Err((self.next_token_offset(), why.into()))
    }

    fn unexpected_token_error<T>(&self, place: &str) -> ParseResult<T> {
        let what = self.peek().map_or_else(|| "EOF".to_owned(), describe_token);
        self.syntax_error(format!("unexpected {what} in {place}"))
    }

    fn parse_with_depth_limit<T>(&mut self, parse: impl FnOnce(&mut Self) -> ParseResult<T>) -> ParseResult<T> {
        if self.nesting == NESTING_MAX {
            return self.syntax_error(format!("more than {NESTING_MAX} nested blocks and parentheses"));
        }
        self.nesting += 1;
        let parsed = parse(self);
        self.nesting -= 1;
        parsed
    }

    /// Reads nodes up to `{{end}}`, `{{else}}` or the end of the text.
    fn parse_nodes(&mut self) -> ParseResult<(Vec<SyntaxNode>, BlockTerminator)> {
        let mut nodes = Vec::new();
        loop {
            match self.next_token() {
                None => return Ok((nodes, BlockTerminator::Text)),
                Some(TokenKind::Text(text)) => nodes.push(SyntaxNode::Text(text)),
                Some(_) => {
                    self.skip_space();
                    if let Some(end) = self.parse_action(&mut nodes)? {
                        return Ok((nodes, end));
                    }
                }
            }
        }
    }

    fn parse_action(&mut self, nodes: &mut Vec<SyntaxNode>) -> ParseResult<Option<BlockTerminator>> {
        let word = match self.peek() {
            Some(TokenKind::Word(word)) => word.clone(),
            _ => String::new(),
        };
        let at = self.next_token_offset();
        if matches!(
            &*word,
            "if" | "with" | "range" | "define" | "block" | "template" | "end" | "else" | "break" | "continue"
        ) {
            self.next += 1;
            self.skip_space();
        }
        match &*word {
            "if" => nodes.push(SyntaxNode::If(self.parse_branch("if")?)),
            "with" => nodes.push(SyntaxNode::With(self.parse_branch("with")?)),
            "range" => nodes.push(SyntaxNode::Range(self.parse_branch("range")?)),
            "define" => self.parse_define()?,
            "block" => nodes.push(self.parse_block()?),
            "template" => nodes.push(self.parse_template_call()?),
            "end" => {
                self.expect_closing_braces("end")?;
                return Ok(Some(BlockTerminator::End));
            }
            "else" => return self.parse_else().map(Some),
            "break" | "continue" => {
                self.expect_closing_braces(&word)?;
                if self.loops == 0 {
                    return Err((at, format!("{{{{{word}}}}} outside {{{{range}}}}")));
                }
                nodes.push(if word == "break" { SyntaxNode::Break } else { SyntaxNode::Continue });
            }
            _ => {
                let pipe = self.parse_pipeline("command", &TokenKind::Close)?;
                nodes.push(SyntaxNode::Action(pipe));
            }
        }
        Ok(None)
    }

    fn expect_closing_braces(&mut self, place: &str) -> ParseResult<()> {
        self.skip_space();
        match self.peek() {
            Some(TokenKind::Close) => {
                self.next += 1;
                Ok(())
            }
            _ => self.unexpected_token_error(place),
        }
    }

    fn parse_else(&mut self) -> ParseResult<BlockTerminator> {
        let next = match self.peek() {
            Some(TokenKind::Word(word)) if word == "if" => "if",
            Some(TokenKind::Word(word)) if word == "with" => "with",
            _ => {
                self.expect_closing_braces("else")?;
                return Ok(BlockTerminator::Else(None));
            }
        };
        self.next += 1;
        self.skip_space();
        Ok(BlockTerminator::Else(Some(next)))
    }

    /// Parses an `if`, `with` or `range` block up to its `{{end}}`.
    fn parse_branch(&mut self, keyword: &'static str) -> ParseResult<BranchNode> {
        let variables = self.variables.len();
        let branch = self.parse_with_depth_limit(|parser| {
            let pipe = parser.parse_pipeline(keyword, &TokenKind::Close)?;
            let is_loop = usize::from(keyword == "range");
            parser.loops += is_loop;
            let then = parser.parse_nodes();
            parser.loops -= is_loop;
            let (then, end) = then?;
            let otherwise = match end {
                BlockTerminator::End => Vec::new(),
                BlockTerminator::Else(None) => match parser.parse_nodes()? {
                    (nodes, BlockTerminator::End) => nodes,
                    (_, BlockTerminator::Else(_)) => return parser.syntax_error("expected end; found {{else}}"),
                    (_, BlockTerminator::Text) => return parser.syntax_error("unexpected EOF"),
                },
                BlockTerminator::Else(Some(next)) if next == keyword => {
                    let inner = parser.parse_branch(next)?;
                    vec![if next == "if" { SyntaxNode::If(inner) } else { SyntaxNode::With(inner) }]
                }
                BlockTerminator::Else(Some(next)) => {
                    return parser.syntax_error(format!("unexpected <{next}> in else"));
                }
                BlockTerminator::Text => return parser.syntax_error("unexpected EOF"),
            };
            Ok(BranchNode { pipe, then, otherwise })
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
        let (nodes, end) = self.parse_with_depth_limit(Self::parse_nodes)?;
        self.variables = variables;
        self.loops = loops;
        match end {
            BlockTerminator::End => {
                self.named.insert(name.to_owned(), nodes);
                Ok(())
            }
            BlockTerminator::Else(_) => self.syntax_error("unexpected {{else}} in define clause"),
            BlockTerminator::Text => self.syntax_error("unexpected EOF"),
        }
    }

    fn parse_define(&mut self) -> ParseResult<()> {
        if self.nesting > 0 {
            return self.syntax_error("unexpected {{define}}");
        }
        let name = self.parse_template_name("define clause")?;
        self.expect_closing_braces("define clause")?;
        self.parse_template_body(&name)
    }

    fn parse_block(&mut self) -> ParseResult<SyntaxNode> {
        let at = self.next_token_offset();
        let name = self.parse_template_name("block clause")?;
        let data = Some(self.parse_pipeline("block clause", &TokenKind::Close)?);
        self.parse_template_body(&name)?;
        Ok(SyntaxNode::Template { span: (at, at, at), name, data })
    }

    fn parse_template_call(&mut self) -> ParseResult<SyntaxNode> {
        let at = self.next_token_offset();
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
        Ok(SyntaxNode::Template { span: (at, begin, end), name, data })
    }

    /// Parses commands separated by `|`, consuming the closing `}}` or `)`.
    fn parse_pipeline(&mut self, place: &str, close: &TokenKind) -> ParseResult<Pipeline> {
        let mut pipe = Pipeline::default();
        self.skip_space();
        self.parse_declarations(place, &mut pipe)?;
        loop {
            let command = self.parse_command(place)?;
            if command.is_empty() {
                let why = if pipe.commands.is_empty() { "missing value for" } else { "missing command in" };
                return self.syntax_error(format!("{why} {place}"));
            }
            let begin = command[0].begin;
            let callable = !matches!(command[0].kind, OperandKind::Dot | OperandKind::Constant(_) | OperandKind::Nil);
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
    fn parse_declarations(&mut self, place: &str, pipe: &mut Pipeline) -> ParseResult<()> {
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
            false => self.syntax_error(format!("undefined variable {}", crate::go_fmt::quote_go_string(name))),
        }
    }

    fn parse_command(&mut self, place: &str) -> ParseResult<Vec<Operand>> {
        let mut terms = Vec::new();
        loop {
            self.skip_space();
            let begin = self.next_token_offset();
            let Some(kind) = self.parse_operand(place)? else { return Ok(terms) };
            let at = match (&kind, self.peek()) {
                (OperandKind::Fields(_) | OperandKind::Variable(..), Some(TokenKind::Field(_))) => {
                    self.next_token_offset()
                }
                _ => begin,
            };
            let kind = self.parse_field_chain(kind)?;
            terms.push(Operand { begin, end: self.next_token_offset(), at, kind });
            if !matches!(
                self.peek(),
                Some(TokenKind::Space | TokenKind::Pipe | TokenKind::Close | TokenKind::RightParen)
            ) {
                return self.unexpected_token_error("operand");
            }
        }
    }

    fn parse_operand(&mut self, place: &str) -> ParseResult<Option<OperandKind>> {
        let Some(kind) = self.peek().cloned() else { return self.unexpected_token_error(place) };
        let term = match kind {
            TokenKind::Dot => OperandKind::Dot,
            TokenKind::Field(name) => OperandKind::Fields(vec![name]),
            TokenKind::Variable(name) => {
                self.check_variable_declared(&name)?;
                OperandKind::Variable(name, Vec::new())
            }
            TokenKind::Number(digits) => OperandKind::Constant(parse_number_literal(&digits).unwrap_or(Value::Int(0))),
            TokenKind::Character(letter) => OperandKind::Constant(Value::Int(u32::from(letter).into())),
            TokenKind::Quoted(text) => OperandKind::Constant(Value::new_string(text)),
            TokenKind::Word(word) => match &*word {
                "true" | "false" => OperandKind::Constant(Value::Bool(word == "true")),
                "nil" => OperandKind::Nil,
                _ if (self.is_function)(&word) => OperandKind::Function(word),
                _ => {
                    return self
                        .syntax_error(format!("function {} not defined", crate::go_fmt::quote_go_string(&word)));
                }
            },
            TokenKind::LeftParen => {
                self.next += 1;
                let pipe = self.parse_with_depth_limit(|parser| {
                    parser.parse_pipeline("parenthesized pipeline", &TokenKind::RightParen)
                })?;
                return Ok(Some(OperandKind::Inner(Box::new(pipe), Vec::new())));
            }
            TokenKind::Other(_) => return self.unexpected_token_error(place),
            _ => return Ok(None),
        };
        self.next += 1;
        Ok(Some(term))
    }

    /// Parses the field accesses that follow the operand `term`, such as `.A.B` in `$x.A.B`.
    fn parse_field_chain(&mut self, term: OperandKind) -> ParseResult<OperandKind> {
        let mut more = Vec::new();
        while let Some(TokenKind::Field(name)) = self.peek() {
            more.push(name.clone());
            self.next += 1;
        }
        if more.is_empty() {
            return Ok(term);
        }
        Ok(match term {
            OperandKind::Fields(fields) => OperandKind::Fields([fields, more].concat()),
            OperandKind::Variable(name, _) => OperandKind::Variable(name, more),
            OperandKind::Inner(pipe, _) => OperandKind::Inner(pipe, more),
            OperandKind::Function(name) => {
                let end = self.next_token_offset();
                let function = Operand { begin: end, end, at: end, kind: OperandKind::Function(name) };
                let pipe = Pipeline { commands: vec![vec![function]], ..Pipeline::default() };
                OperandKind::Inner(Box::new(pipe), more)
            }
            OperandKind::Dot | OperandKind::Constant(_) | OperandKind::Nil => {
                return self
                    .syntax_error(format!("unexpected . after term {}", crate::go_fmt::quote_go_string(&more[0])));
            }
        })
    }
}

fn describe_token(kind: &TokenKind) -> String {
    let named = |what: &str, text: &str| format!("{what} {}", crate::go_fmt::quote_go_string(text));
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
        TokenKind::Other(letter) => crate::go_fmt::quote_go_string(&letter.to_string()),
    }
}
