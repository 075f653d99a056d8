//! A recursive descent parser for CEL.
//!
//! It stops at the first syntax error, which it words as cel-go's ANTLR parser does. Unlike that
//! parser, it does not go on to report follow-up errors.

mod macros;

use crate::ast::{Access, Call, Element, Entry, Expr, ExprKind, LogicalOp, with_stack};
use crate::declarations::Declarations;
use crate::error::Diagnostic;
use crate::escaping::is_reserved_word;
use crate::lexer::{Token, TokenKind, tokenize};
use crate::value::Val;

/// Maximum length of an expression in code points, as in cel-go.
const MAX_EXPRESSION_LENGTH: usize = 100_000;

/// Maximum nesting of brackets, and maximum length of an operator chain, as in cel-go.
const MAX_DEPTH: usize = 250;

/// The left-associative operators, from the lowest precedence to the highest.
const BINARY_OPERATORS: [&[&str]; 3] =
    [&["<", "<=", ">=", ">", "==", "!=", "in"], &["+", "-"], &["*", "/", "%"]];

// The tokens that syntax errors list as possible starts of an operand, an argument and so on.
const OPERAND_SYMBOLS: &str = "'[', '{', '(', '.', '-', '!'";
const ARGUMENT_SYMBOLS: &str = "'[', '{', '(', ')', '.', '-', '!'";
const LIST_ITEM_SYMBOLS: &str = "'[', ']', '{', '(', '.', ',', '-', '!', '?'";
const MAP_ENTRY_SYMBOLS: &str = "'[', '{', '}', '(', '.', ',', '-', '!', '?'";
const OPERAND_WORDS: &str =
    "'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER";

type Parsed<T = Expr> = Result<T, Diagnostic>;

/// Parses an expression and expands its macros.
pub(crate) fn parse(source: &str, declarations: &Declarations) -> Result<Expr, Vec<Diagnostic>> {
    let length = source.chars().count();
    if length > MAX_EXPRESSION_LENGTH {
        return Err(vec![Diagnostic::without_position(format!(
            "expression code point size exceeds limit: size: {length}, limit {MAX_EXPRESSION_LENGTH}"
        ))]);
    }

    let mut diagnostics = Vec::new();
    let tokens = tokenize(source, &mut diagnostics);
    let mut parser = Parser { tokens: &tokens, position: 0, depth: 0, declarations };

    match parser.expression().and_then(|expr| parser.expect("<EOF>").map(|_| expr)) {
        Ok(expr) if diagnostics.is_empty() => Ok(expr),
        result => {
            diagnostics.extend(result.err());
            Err(diagnostics)
        }
    }
}

struct Parser<'a> {
    /// Never empty, because it ends with `TokenKind::End`.
    tokens: &'a [Token<'a>],
    position: usize,
    depth: usize,
    declarations: &'a Declarations,
}

impl<'a> Parser<'a> {
    fn peek(&self, ahead: usize) -> &'a Token<'a> {
        &self.tokens[(self.position + ahead).min(self.tokens.len() - 1)]
    }

    fn advance(&mut self) -> &'a Token<'a> {
        let token = self.peek(0);
        self.position += 1;
        token
    }

    /// Consumes the next token if it is `symbol`.
    fn accept(&mut self, symbol: &str) -> bool {
        let is_next = self.peek(0).text == symbol;
        self.position += usize::from(is_next);
        is_next
    }

    /// Consumes `symbol` and returns its offset.
    fn expect(&mut self, symbol: &str) -> Parsed<usize> {
        let Token { text, offset, kind } = self.peek(0);
        if self.accept(symbol) {
            return Ok(*offset);
        }

        let expected = if symbol == "<EOF>" { symbol.to_owned() } else { format!("'{symbol}'") };
        let problem = if self.peek(1).text == symbol {
            format!("extraneous input '{text}' expecting {expected}")
        } else if matches!(kind, TokenKind::End) && self.depth == 1 && symbol != ":" {
            format!("missing {expected} at '{text}'")
        } else {
            format!("mismatched input '{text}' expecting {expected}")
        };
        Err(self.syntax_error(&problem))
    }

    /// Fails unless an operand or one of `symbols` is next.
    fn expect_start(&self, symbols: &str) -> Parsed<()> {
        let can_start = |token: &Token<'_>| match token.kind {
            TokenKind::Symbol => symbols.split('\'').any(|symbol| symbol == token.text),
            TokenKind::End => false,
            _ => true,
        };
        if can_start(self.peek(0)) {
            return Ok(());
        }

        let problem = if can_start(self.peek(1)) { "extraneous" } else { "mismatched" };
        let text = self.peek(0).text;
        Err(self.syntax_error(&format!(
            "{problem} input '{text}' expecting {{{symbols}, {OPERAND_WORDS}}}"
        )))
    }

    /// Consumes an identifier that follows the text `preceding`.
    fn identifier(&mut self, preceding: &str) -> Parsed<&'a Token<'a>> {
        let Token { kind, text, .. } = self.peek(0);
        let problem = match kind {
            TokenKind::Identifier => return Ok(self.advance()),
            TokenKind::Literal(Val::Bool(_) | Val::Null) => {
                format!("mismatched input '{text}' expecting IDENTIFIER")
            }
            TokenKind::End => format!("no viable alternative at input '{preceding}'"),
            _ => format!("no viable alternative at input '{preceding}{text}'"),
        };
        Err(self.syntax_error(&problem))
    }

    fn syntax_error(&self, problem: &str) -> Diagnostic {
        Diagnostic::at(self.peek(0).offset, format!("Syntax error: {problem}"))
    }

    fn expression(&mut self) -> Parsed {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            let message = format!("expression recursion limit exceeded: {MAX_DEPTH}");
            return Err(Diagnostic::without_position(message));
        }

        let expr = with_stack(|| self.conditional());
        self.depth -= 1;
        expr
    }

    fn conditional(&mut self) -> Parsed {
        let condition = self.logical(LogicalOp::Or)?;
        let offset = self.peek(0).offset;
        if !self.accept("?") {
            return Ok(condition);
        }

        let if_true = self.logical(LogicalOp::Or)?;
        self.expect(":")?;
        let if_false = self.expression()?;
        extend_chain(Expr::new(
            offset,
            ExprKind::Conditional([condition, if_true, if_false].into()),
        ))
    }

    fn logical(&mut self, op: LogicalOp) -> Parsed {
        let symbol = if op == LogicalOp::Or { "||" } else { "&&" };
        let operand = |parser: &mut Self| match op {
            LogicalOp::Or => parser.logical(LogicalOp::And),
            LogicalOp::And => parser.binary(0),
        };

        let first = operand(self)?;
        let operator = self.peek(0);
        if operator.text != symbol {
            return Ok(first);
        }

        let mut operands = vec![first];
        while self.accept(symbol) {
            operands.push(operand(self)?);
        }
        Ok(Expr::new(operator.offset, ExprKind::Logical(op, operands)))
    }

    fn binary(&mut self, precedence: usize) -> Parsed {
        let Some(operators) = BINARY_OPERATORS.get(precedence) else { return self.unary() };

        let mut left = self.binary(precedence + 1)?;
        while operators.contains(&self.peek(0).text) {
            let Token { text, offset, .. } = self.advance();
            let function = if *text == "in" { "@in".to_owned() } else { format!("_{text}_") };
            let right = self.binary(precedence + 1)?;
            left = extend_chain(Call::global(&function, vec![left, right]).at(*offset))?;
        }
        Ok(left)
    }

    fn unary(&mut self) -> Parsed {
        self.expect_start(OPERAND_SYMBOLS)?;
        let operator = self.peek(0);
        if !matches!(operator.text, "!" | "-") || self.is_at_negative_number() {
            return self.member();
        }

        // Pairs of the same operator cancel out.
        let mut is_applied = false;
        while self.accept(operator.text) {
            is_applied = !is_applied;
        }

        let operand = self.member()?;
        if !is_applied {
            return Ok(operand);
        }
        Ok(Call::global(&format!("{}_", operator.text), vec![operand]).at(operator.offset))
    }

    fn is_at_negative_number(&self) -> bool {
        self.peek(0).text == "-" && matches!(self.peek(1).kind, TokenKind::Int | TokenKind::Double)
    }

    fn member(&mut self) -> Parsed {
        let mut expr = self.primary()?;
        loop {
            expr = extend_chain(match self.peek(0).text {
                "." => self.selection_or_call(expr)?,
                "[" => self.index(expr)?,
                "{" => match expr.qualified_name() {
                    Some(type_name) => self.object(&type_name)?,
                    None => return Ok(expr),
                },
                _ => return Ok(expr),
            })?;
        }
    }

    fn access(&mut self) -> Access {
        if self.accept("?") { Access::Optional } else { Access::Required }
    }

    fn selection_or_call(&mut self, operand: Expr) -> Parsed {
        let offset = self.expect(".")?;
        let access = self.access();
        let name = self.identifier(".")?.text;

        if access == Access::Required && self.peek(0).text == "(" {
            return self.call(Call::member(name, vec![operand]));
        }
        Ok(Expr::new(
            offset,
            ExprKind::Select { operand: operand.into(), field: name.into(), access },
        ))
    }

    fn index(&mut self, operand: Expr) -> Parsed {
        let offset = self.expect("[")?;
        let access = self.access();
        let key = self.expression()?.into();
        self.expect("]")?;
        Ok(Expr::new(offset, ExprKind::Index { operand: operand.into(), key, access }))
    }

    /// Parses an argument list and appends it to `call`.
    fn call(&mut self, mut call: Call) -> Parsed {
        let offset = self.expect("(")?;
        self.expect_start(ARGUMENT_SYMBOLS)?;

        if self.peek(0).text != ")" {
            call.args.push(self.expression()?);
            while self.accept(",") {
                call.args.push(self.expression()?);
            }
        }

        self.expect(")")?;
        macros::expand(call, offset, self.declarations)
    }

    fn primary(&mut self) -> Parsed {
        let token = self.peek(0);
        let kind = match (&token.kind, token.text) {
            (TokenKind::Int | TokenKind::Uint | TokenKind::Double, _) => self.number()?,
            _ if self.is_at_negative_number() => self.number()?,
            (TokenKind::Literal(value), _) => {
                self.advance();
                ExprKind::Literal(value.clone())
            }
            (_, "(") => {
                self.advance();
                let inner = self.expression()?;
                self.expect(")")?;
                return Ok(inner);
            }
            (_, "[") => {
                self.advance();
                self.expect_start(LIST_ITEM_SYMBOLS)?;
                ExprKind::List(self.comma_separated("]", Self::list_item)?)
            }
            (_, "{") => {
                self.advance();
                self.expect_start(MAP_ENTRY_SYMBOLS)?;
                ExprKind::Map(self.comma_separated("}", Self::map_entry)?)
            }
            _ => return self.identifier_or_call(),
        };
        Ok(Expr::new(token.offset, kind))
    }

    fn identifier_or_call(&mut self) -> Parsed {
        // A leading dot makes a name absolute. Kubernetes has no other kind of name.
        let preceding = if self.accept(".") { "." } else { "" };
        let &Token { text: name, offset, .. } = self.identifier(preceding)?;

        if is_reserved_word(name) {
            return Err(Diagnostic::at(offset, format!("reserved identifier: {name}")));
        }
        if self.peek(0).text == "(" {
            return self.call(Call::global(name, Vec::new()));
        }
        Ok(Expr::new(offset, ExprKind::Ident(name.into())))
    }

    fn number(&mut self) -> Parsed<ExprKind> {
        let offset = self.peek(0).offset;
        let sign = if self.accept("-") { "-" } else { "" };
        let token = self.advance();

        let radix = if token.text.starts_with("0x") { 16 } else { 10 };
        let digits = token.text.trim_start_matches("0x").trim_end_matches(['u', 'U']);
        let text = format!("{sign}{digits}");

        let value = match token.kind {
            TokenKind::Int => i64::from_str_radix(&text, radix).map(Val::Int).or(Err("int")),
            TokenKind::Uint => u64::from_str_radix(&text, radix).map(Val::Uint).or(Err("uint")),
            _ => text.parse().ok().filter(|n: &f64| n.is_finite()).map(Val::Double).ok_or("double"),
        };
        value
            .map(ExprKind::Literal)
            .map_err(|ty| Diagnostic::at(offset, format!("invalid {ty} literal")))
    }

    /// Parses items up to and including `closing`. A trailing comma is allowed, even without items.
    fn comma_separated<T>(
        &mut self,
        closing: &str,
        item: impl Fn(&mut Self) -> Parsed<T>,
    ) -> Parsed<Vec<T>> {
        let mut items = Vec::new();
        let mut may_continue = !self.accept(",");
        while may_continue && self.peek(0).text != closing {
            items.push(item(self)?);
            may_continue = self.accept(",");
        }

        if self.accept(closing) {
            return Ok(items);
        }

        let is_extra = [closing, ","].contains(&self.peek(1).text);
        let problem = if is_extra { "extraneous" } else { "mismatched" };
        let text = self.peek(0).text;
        Err(self.syntax_error(&format!("{problem} input '{text}' expecting {{'{closing}', ','}}")))
    }

    fn list_item(&mut self) -> Parsed<Element> {
        let is_optional = self.accept("?");
        Ok(Element { expr: self.expression()?, is_optional })
    }

    fn map_entry(&mut self) -> Parsed<Entry> {
        let Element { expr: key, is_optional } = self.list_item()?;
        self.expect(":")?;
        Ok(Entry { key, value: Element { expr: self.expression()?, is_optional } })
    }

    fn object(&mut self, type_name: &str) -> Parsed {
        let offset = self.expect("{")?;
        let fields = self.comma_separated("}", |parser| {
            let is_optional = parser.accept("?");
            let name = parser.identifier("")?.text;
            let key = Expr::new(parser.expect(":")?, ExprKind::Literal(Val::text(name)));
            Ok(Entry { key, value: Element { expr: parser.expression()?, is_optional } })
        })?;
        Ok(Expr::new(offset, ExprKind::Object { type_name: type_name.into(), fields }))
    }
}

/// Counts `expr` as a link of a chain. A chain deepens the tree without recursion in the parser, so
/// it needs its own limit.
fn extend_chain(mut expr: Expr) -> Parsed {
    expr.chain_length += 1;
    if expr.chain_length > MAX_DEPTH {
        return Err(Diagnostic::without_position("max recursion depth exceeded"));
    }
    Ok(expr)
}
