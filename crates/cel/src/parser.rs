//! Text to tree. Macros (`has`, `all`, `map` …) become nodes of their own, names and functions are looked up.

use crate::lexer::{self, Token};
use crate::{Result, Val, fail, functions};

/// How deep expressions may be nested in brackets, as upstream's parser has it.
const DEPTH_MAX: usize = 250;

/// An expression. Chains (`a && b && c`, `a + b - c`, `a.b[c].d()`) are flat lists, so that long ones are no deep tree.
#[derive(Debug)]
pub(super) enum Expr {
    Value(Box<Val>),
    Name(Box<str>),
    /// Something and its members, each of what stands before it.
    Member(Box<Expr>, Vec<Member>),
    /// `has(of.name)`.
    Has {
        of: Box<Expr>,
        name: Box<str>,
        at: usize,
    },
    Call {
        name: Box<str>,
        args: Vec<Expr>,
    },
    Unary(char, Box<Expr>),
    /// `a || b || c` if true, else `a && b && c`.
    Logic(bool, Vec<Expr>),
    /// The first, and what each operator does to what is left of it; before it, where it stands.
    Chain(Box<Expr>, Vec<(usize, Op, Expr)>),
    /// `test ? one : test ? one : other`.
    Choice(Vec<[Expr; 2]>, Box<Expr>),
    List(Vec<Expr>),
    Map(Vec<(Expr, Expr)>),
    /// `cel.bind(name, value, body)`.
    Bind {
        name: Box<str>,
        value: Box<Expr>,
        body: Box<Expr>,
    },
}

/// What may follow an expression.
#[derive(Debug)]
pub(super) enum Member {
    /// `.name`, or `.?name`, and where it stands.
    Field { name: Box<str>, maybe: bool, at: usize },
    /// `[key]`, or `[?key]`.
    Item { key: Expr, maybe: bool },
    /// `.name(args)`, and where its bracket stands.
    Call { name: Box<str>, args: Vec<Expr>, at: usize },
    /// `.all(name, …)` and its like.
    Loop(Loop),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Op {
    Or,
    And,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Equal,
    NotEqual,
    In,
    Plus,
    Minus,
    Times,
    Over,
    Modulo,
}

/// `.kind(name, …)`.
#[derive(Debug)]
pub(super) struct Loop {
    pub(super) kind: Kind,
    pub(super) name: Box<str>,
    /// Where there are two names the first is the place or key, and this the item.
    pub(super) second: Option<Box<str>>,
    /// Which items; all where there is none.
    pub(super) test: Option<Expr>,
    /// What becomes of them (`map`).
    pub(super) item: Option<Expr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    All,
    Exists,
    ExistsOne,
    /// `map`, `filter` and `transformList`.
    Each,
    /// `transformMap`: under the same keys.
    Keyed,
    /// `transformMapEntry`: maps that are made one.
    Merged,
    /// The items in the order of what is made of them.
    Sorted,
    /// What is made of an optional value; whether that is optional itself.
    Maybe(bool),
}

/// Types that `type()` is compared with.
const KINDS: [&str; 9] =
    ["bool", "int", "uint", "double", "string", "bytes", "list", "map", "null_type"];
/// Types of which mutating policies write objects.
const TYPES: [&str; 2] = ["Object", "JSONPatch"];

/// Words that are no names.
pub(super) const RESERVED: [&str; 17] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

pub(super) fn parse(text: &str, variables: &[&str]) -> Result<Expr> {
    let tokens = lexer::tokens(text)?;
    let names = variables.iter().map(|name| (*name).to_owned()).collect();
    let mut parser = Parser { text, tokens: tokens.into_iter(), names, depth: 0 };
    let expr = parser.expr()?;
    match parser.tokens.next() {
        None => Ok(expr),
        Some((at, token)) => parser.unexpected(at, Some(&token)),
    }
}

/// An error with its place, as `<input>:1:5`, and a line that points there.
pub(super) fn at<T>(text: &str, at: usize, why: &str) -> Result<T> {
    let before = &text[..at.min(text.len())];
    let line = before.matches('\n').count() + 1;
    let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
    let shown = text.lines().nth(line - 1).unwrap_or_default();
    let dots = ".".repeat(column - 1);
    fail(format!("ERROR: <input>:{line}:{column}: {why}\n | {shown}\n | {dots}^"))
}

/// Loops, and how many names they give to each item; either one or two where that is 0.
const LOOPS: [(&str, Kind, usize); 12] = [
    ("all", Kind::All, 0),
    ("exists", Kind::Exists, 0),
    ("exists_one", Kind::ExistsOne, 0),
    ("existsOne", Kind::ExistsOne, 0),
    ("map", Kind::Each, 1),
    ("filter", Kind::Each, 1),
    ("sortBy", Kind::Sorted, 1),
    ("optMap", Kind::Maybe(false), 1),
    ("optFlatMap", Kind::Maybe(true), 1),
    ("transformList", Kind::Each, 2),
    ("transformMap", Kind::Keyed, 2),
    ("transformMapEntry", Kind::Merged, 2),
];

struct Parser<'a> {
    text: &'a str,
    tokens: std::vec::IntoIter<(usize, Token)>,
    /// What may be named here.
    names: Vec<String>,
    depth: usize,
}

/// Operators of two sides by how strongly they bind, weakest first.
const BINARY: [&[(&str, Op)]; 5] = [
    &[("||", Op::Or)],
    &[("&&", Op::And)],
    &[
        ("<", Op::Less),
        ("<=", Op::LessOrEqual),
        (">", Op::Greater),
        (">=", Op::GreaterOrEqual),
        ("==", Op::Equal),
        ("!=", Op::NotEqual),
        ("in", Op::In),
    ],
    &[("+", Op::Plus), ("-", Op::Minus)],
    &[("*", Op::Times), ("/", Op::Over), ("%", Op::Modulo)],
];

impl Parser<'_> {
    fn here(&self) -> usize {
        self.peek().map_or(self.text.len(), |(at, _)| *at)
    }

    fn takes(&mut self, sign: &str) -> bool {
        let found = matches!(self.peek(), Some((_, Token::Sign(s))) if *s == sign);
        found.then(|| self.tokens.next()).is_some()
    }

    fn peek(&self) -> Option<&(usize, Token)> {
        self.tokens.as_slice().first()
    }

    fn wants(&mut self, sign: &str) -> Result<()> {
        if self.takes(sign) {
            return Ok(());
        }
        let at = self.here();
        let next = self.tokens.next().map(|(_, token)| token);
        self.unexpected(at, next.as_ref())
    }

    fn unexpected<T>(&self, place: usize, token: Option<&Token>) -> Result<T> {
        at(self.text, place, &format!("Syntax error: unexpected '{}'", shown(token)))
    }

    /// Something stands where a value should begin, or where `close` could end a list of them.
    fn no_value<T>(&self, place: usize, token: Option<&Token>, close: &str) -> Result<T> {
        let close = if close == ")" { " ')'," } else { "" };
        let why = format!(
            "Syntax error: mismatched input '{}' expecting {{'[', '{{', '(',{close} '.', '-', '!', 'true', 'false', \
             'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}}",
            shown(token)
        );
        at(self.text, place, &why)
    }

    fn expr(&mut self) -> Result<Expr> {
        if self.depth == DEPTH_MAX {
            return fail(format!("expression recursion limit exceeded: {DEPTH_MAX}"));
        }
        self.depth += 1;
        let mut choices = Vec::new();
        let last = loop {
            let test = self.operators()?;
            if !self.takes("?") {
                break test;
            }
            let one = self.operators()?;
            self.wants(":")?;
            choices.push([test, one]);
        };
        self.depth -= 1;
        Ok(if choices.is_empty() { last } else { Expr::Choice(choices, Box::new(last)) })
    }

    /// Operands and the operators between them. A list of what is still open stands in for one call for each level.
    fn operators(&mut self) -> Result<Expr> {
        let mut open: Vec<(Expr, usize, (usize, Op))> = Vec::new();
        loop {
            let mut right = self.unary()?;
            let place = self.here();
            let next = self.operator();
            let weaker = next.map(|(level, _)| level);
            while let Some((left, _, op)) =
                open.pop_if(|(_, level, _)| weaker.is_none_or(|weaker| weaker <= *level))
            {
                right = joined(left, op, right);
            }
            let Some((level, op)) = next else { return Ok(right) };
            open.push((right, level, (place, op)));
        }
    }

    /// The operator that stands here, with how strongly it binds.
    fn operator(&mut self) -> Option<(usize, Op)> {
        let (_, Token::Sign(sign)) = self.peek()? else { return None };
        let mut all = BINARY.iter().enumerate().flat_map(|(level, ops)| ops.iter().zip([level; 7]));
        let ((_, op), level) = all.find(|((known, _), _)| known == sign)?;
        self.tokens.next();
        Some((level, *op))
    }

    fn unary(&mut self) -> Result<Expr> {
        let sign = ["!", "-"].into_iter().find(|sign| self.takes(sign));
        let mut signs = usize::from(sign.is_some());
        while sign.is_some_and(|sign| self.takes(sign)) {
            signs += 1;
        }
        let expr = self.member()?;
        if let Expr::Value(val) = &expr
            && matches!(**val, Val::Int(i64::MIN))
        {
            if sign != Some("-") {
                return fail("invalid int literal: 9223372036854775808");
            }
            signs -= 1;
        }
        // Two of them undo each other.
        Ok(match sign.and_then(|sign| sign.chars().next()) {
            Some(sign) if signs % 2 == 1 => Expr::Unary(sign, Box::new(expr)),
            _ => expr,
        })
    }

    fn member(&mut self) -> Result<Expr> {
        let first = self.primary()?;
        let mut members = Vec::new();
        while self.next_member(&mut members)? {}
        Ok(if members.is_empty() { first } else { Expr::Member(Box::new(first), members) })
    }

    /// Reads one more, if there is one.
    fn next_member(&mut self, members: &mut Vec<Member>) -> Result<bool> {
        let at = self.here();
        let (dot, maybe) = (self.takes("."), self.takes(".?"));
        if dot || maybe {
            let name = self.name()?;
            let bracket = self.here();
            members.push(if dot && self.takes("(") {
                self.call_of(at, bracket, name)?
            } else {
                Member::Field { name: name.into(), maybe, at }
            });
            return Ok(true);
        }
        let (item, maybe) = (self.takes("["), self.takes("[?"));
        if item || maybe {
            let key = self.expr()?;
            self.wants("]")?;
            members.push(Member::Item { key, maybe });
        }
        Ok(item || maybe)
    }

    fn name(&mut self) -> Result<String> {
        match self.tokens.next() {
            Some((_, Token::Name(name))) => Ok(name),
            Some((at, token)) => self.unexpected(at, Some(&token)),
            None => self.unexpected(self.text.len(), None),
        }
    }

    fn primary(&mut self) -> Result<Expr> {
        // A name from the outermost scope: there is but one.
        self.takes(".");
        let place = self.here();
        match self.tokens.next().map(|(_, token)| token) {
            Some(Token::Value(val)) => Ok(Expr::Value(val)),
            Some(Token::Sign("(")) => self.enclosed(),
            Some(Token::Sign("[")) => self.list("]").map(Expr::List),
            Some(Token::Sign("{")) => self.map(),
            Some(Token::Name(name)) => self.named(place, name),
            token => self.no_value(place, token.as_ref(), ""),
        }
    }

    fn enclosed(&mut self) -> Result<Expr> {
        let expr = self.expr();
        if expr.is_ok() {
            self.wants(")")?;
        }
        expr
    }

    /// What begins with a name.
    fn named(&mut self, place: usize, mut name: String) -> Result<Expr> {
        if RESERVED.contains(&name.as_str()) {
            return at(self.text, place, &format!("reserved identifier: {name}"));
        }
        if TYPES.contains(&name.as_str()) && self.names.contains(&name) {
            return self.typed();
        }
        let spaces = ["cel", "optional", "math", "jsonpatch", "sets", "lists", "format", "ip"];
        if spaces.contains(&name.as_str()) && !self.names.contains(&name) && self.takes(".") {
            name = format!("{name}.{}", self.name()?);
        }
        if self.takes("(") {
            return self.call(place, &name);
        }
        if self.names.contains(&name) {
            return Ok(Expr::Name(name.into()));
        }
        if let Some(kind) = KINDS.iter().find(|kind| **kind == name) {
            return Ok(Expr::Value(Val::Type(kind).into()));
        }
        at(self.text, place, &format!("undeclared reference to '{name}' (in container '')"))
    }

    /// The rest of `Object.spec{field: value, …}`. What stands before the bracket says where the object belongs, and is not
    /// needed.
    fn typed(&mut self) -> Result<Expr> {
        while self.takes(".") {
            self.name()?;
        }
        self.wants("{")?;
        let mut fields = Vec::new();
        while !self.takes("}") {
            let name = self.name()?;
            self.wants(":")?;
            fields.push((Expr::Value(Box::new(Val::text(&name))), self.expr()?));
            if !self.takes(",") {
                self.wants("}")?;
                break;
            }
        }
        Ok(Expr::Map(fields))
    }

    /// Expressions up to a bracket that closes them.
    fn list(&mut self, close: &str) -> Result<Vec<Expr>> {
        let mut list = Vec::new();
        while !self.takes(close) {
            if self.peek().is_none() {
                return self.no_value(
                    self.text.len(),
                    None,
                    if list.is_empty() { close } else { "" },
                );
            }
            list.push(self.expr()?);
            if !self.takes(",") {
                self.wants(close)?;
                break;
            }
        }
        Ok(list)
    }

    fn map(&mut self) -> Result<Expr> {
        let mut map = Vec::new();
        while !self.takes("}") {
            let key = self.expr()?;
            self.wants(":")?;
            map.push((key, self.expr()?));
            if !self.takes(",") {
                self.wants("}")?;
                break;
            }
        }
        Ok(Expr::Map(map))
    }

    /// A call whose bracket is open: a macro if it has one's name and form.
    fn call(&mut self, place: usize, name: &str) -> Result<Expr> {
        if name == "cel.bind" {
            return self.bind();
        }
        let mut args = self.list(")")?;
        if name == "has" {
            if let (Some(Expr::Member(of, mut members)), []) = (args.pop(), &*args)
                && let Some(Member::Field { name, maybe: false, at }) = members.pop()
            {
                let of = if members.is_empty() { of } else { Expr::Member(of, members).into() };
                return Ok(Expr::Has { of, name, at });
            }
            return at(self.text, place, "invalid argument to has() macro");
        }
        self.known(place, name, false, args.len())?;
        Ok(Expr::Call { name: name.into(), args })
    }

    fn known(&self, place: usize, name: &str, member: bool, args: usize) -> Result<()> {
        if functions::known(name, member, args) {
            return Ok(());
        }
        at(self.text, place, &format!("undeclared reference to '{name}' (in container '')"))
    }

    /// The rest of `cel.bind(name, value, body)`.
    fn bind(&mut self) -> Result<Expr> {
        let variable = self.name()?;
        self.wants(",")?;
        let value = Box::new(self.expr()?);
        self.wants(",")?;
        self.names.push(variable);
        let body = Box::new(self.expr()?);
        let name = self.names.pop().unwrap_or_default().into();
        self.wants(")")?;
        Ok(Expr::Bind { name, value, body })
    }

    /// The rest of `.name(…)`: a loop, or the call of a function.
    fn call_of(&mut self, place: usize, bracket: usize, name: String) -> Result<Member> {
        let Some((_, kind, names)) = LOOPS.iter().find(|(known, ..)| *known == name) else {
            let args = self.list(")")?;
            self.known(place, &name, true, args.len())?;
            return Ok(Member::Call { name: name.into(), args, at: bracket });
        };
        let first = self.name()?;
        self.wants(",")?;
        let next = self.tokens.as_slice();
        let another = matches!(next, [(_, Token::Name(_)), (_, Token::Sign(",")), ..]);
        let second = (*names == 2 || (*names == 0 && another)).then(|| self.name()).transpose()?;
        if second.is_some() {
            self.wants(",")?;
        }
        let outer = self.names.len();
        self.names.extend(std::iter::once(first.clone()).chain(second.clone()));
        let args = self.list(")")?;
        self.names.truncate(outer);
        let mut args = args.into_iter();
        let (test, item) = match (name.as_str(), args.next(), args.next()) {
            ("map" | "sortBy" | "optMap" | "optFlatMap", item, None) if item.is_some() => {
                (None, item)
            }
            ("map", test, item) => (test, item),
            (_, item, None) if *names == 2 && item.is_some() => (None, item),
            (_, test, item) if *names == 2 => (test, item),
            (_, test, None) if test.is_some() => (test, None),
            _ => return at(self.text, place, &format!("invalid arguments of {name}()")),
        };
        if args.next().is_some() || (test.is_none() && item.is_none()) {
            return at(self.text, place, &format!("invalid arguments of {name}()"));
        }
        let (name, second) = (first.into(), second.map(Into::into));
        Ok(Member::Loop(Loop { kind: *kind, name, second, test, item }))
    }
}

/// A token as errors name it.
fn shown(token: Option<&Token>) -> String {
    match token {
        None => "<EOF>".to_owned(),
        Some(Token::Sign(sign)) => (*sign).to_owned(),
        Some(Token::Name(name)) => name.clone(),
        Some(Token::Value(val)) => format!("a {} literal", val.kind()),
    }
}

/// Two operands as one expression: a chain that is left of an operator grows by it.
fn joined(left: Expr, (place, op): (usize, Op), right: Expr) -> Expr {
    match (op, left) {
        (Op::Or | Op::And, Expr::Logic(or, mut sides)) if or == (op == Op::Or) => {
            sides.push(right);
            Expr::Logic(or, sides)
        }
        (Op::Or | Op::And, left) => Expr::Logic(op == Op::Or, vec![left, right]),
        (_, Expr::Chain(first, mut rest)) => {
            rest.push((place, op, right));
            Expr::Chain(first, rest)
        }
        (_, left) => Expr::Chain(Box::new(left), vec![(place, op, right)]),
    }
}
