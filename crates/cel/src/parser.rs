//! The CEL parser. It expands macros (`has`, `all`, `map` and so on) into their own nodes, and
//! resolves variable and function names.

use crate::ast::{Comprehension, ComprehensionKind, Expr, Member, Op};
use crate::functions::CallStyle;
use crate::lexer::{self, Token, error_at};
use crate::{Result, Val, fail, functions};

/// Maximum nesting depth, the same as in cel-go's parser.
const MAX_DEPTH: usize = 250;

/// Type identifiers, for comparison with the result of `type()`.
const TYPE_NAMES: [&str; 9] =
    ["bool", "int", "uint", "double", "string", "bytes", "list", "map", "null_type"];

/// Types that a MutatingAdmissionPolicy may construct.
const CONSTRUCTIBLE_TYPES: [&str; 2] = ["Object", "JSONPatch"];

/// Reserved words, which cannot be identifiers.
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
    let tokens = lexer::tokenize(text)?;
    let scope = variables.iter().map(|name| (*name).to_owned()).collect();
    let mut parser = Parser { text, tokens: tokens.into_iter(), scope, depth: 0 };
    let expr = parser.parse_expr()?;

    match parser.tokens.next() {
        None => Ok(expr),
        Some((offset, token)) => parser.unexpected(offset, Some(&token)),
    }
}

/// The comprehension macros and their number of iteration variables. 0 means either one or two.
const COMPREHENSION_MACROS: [(&str, ComprehensionKind, usize); 12] = [
    ("all", ComprehensionKind::All, 0),
    ("exists", ComprehensionKind::Exists, 0),
    ("exists_one", ComprehensionKind::ExistsOne, 0),
    ("existsOne", ComprehensionKind::ExistsOne, 0),
    ("map", ComprehensionKind::TransformList, 1),
    ("filter", ComprehensionKind::TransformList, 1),
    ("sortBy", ComprehensionKind::SortBy, 1),
    ("optMap", ComprehensionKind::OptMap(false), 1),
    ("optFlatMap", ComprehensionKind::OptMap(true), 1),
    ("transformList", ComprehensionKind::TransformList, 2),
    ("transformMap", ComprehensionKind::TransformMap, 2),
    ("transformMapEntry", ComprehensionKind::TransformMapEntry, 2),
];

struct Parser<'a> {
    text: &'a str,
    tokens: std::vec::IntoIter<(usize, Token)>,
    /// The variables in scope.
    scope: Vec<String>,
    depth: usize,
}

/// Binary operators by precedence, lowest first.
const BINARY_OPERATORS: [&[(&str, Op)]; 5] = [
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
    &[("+", Op::Add), ("-", Op::Subtract)],
    &[("*", Op::Multiply), ("/", Op::Divide), ("%", Op::Modulo)],
];

impl Parser<'_> {
    fn current_offset(&self) -> usize {
        self.peek().map_or(self.text.len(), |(offset, _)| *offset)
    }

    /// Consumes the next token if it is `punct`, and returns whether it was.
    fn eat(&mut self, punct: &str) -> bool {
        let is_next = matches!(self.peek(), Some((_, Token::Punct(s))) if *s == punct);
        is_next.then(|| self.tokens.next()).is_some()
    }

    fn peek(&self) -> Option<&(usize, Token)> {
        self.tokens.as_slice().first()
    }

    fn expect(&mut self, punct: &str) -> Result<()> {
        if self.eat(punct) {
            return Ok(());
        }

        let offset = self.current_offset();
        let next = self.tokens.next().map(|(_, token)| token);
        self.unexpected(offset, next.as_ref())
    }

    fn unexpected<T>(&self, offset: usize, token: Option<&Token>) -> Result<T> {
        error_at(
            self.text,
            offset,
            &format!("Syntax error: unexpected '{}'", describe_token(token)),
        )
    }

    /// Reports a token where an expression, or the `close` bracket of a list, was expected.
    fn expected_expression<T>(
        &self,
        offset: usize,
        token: Option<&Token>,
        close: &str,
    ) -> Result<T> {
        let close = if close == ")" { " ')'," } else { "" };
        let message = format!(
            "Syntax error: mismatched input '{}' expecting {{'[', '{{', '(',{close} '.', '-', '!', 'true', 'false', \
             'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}}",
            describe_token(token)
        );
        error_at(self.text, offset, &message)
    }

    fn parse_expr(&mut self) -> Result<Expr> {
        if self.depth == MAX_DEPTH {
            return fail(format!("expression recursion limit exceeded: {MAX_DEPTH}"));
        }

        self.depth += 1;
        let mut branches = Vec::new();
        let else_branch = loop {
            let expr = self.parse_binary()?;
            if !self.eat("?") {
                break expr;
            }

            let branch = self.parse_binary()?;
            self.expect(":")?;
            branches.push([expr, branch]);
        };
        self.depth -= 1;

        Ok(if branches.is_empty() {
            else_branch
        } else {
            Expr::Conditional(branches, Box::new(else_branch))
        })
    }

    /// Parses binary operators by precedence. An explicit stack replaces one recursive call per
    /// precedence level.
    fn parse_binary(&mut self) -> Result<Expr> {
        // Left operands that await their right one: (operand, precedence, (operator offset,
        // operator)).
        let mut pending: Vec<(Expr, usize, (usize, Op))> = Vec::new();
        loop {
            let mut right = self.parse_unary()?;
            let offset = self.current_offset();
            let next = self.eat_operator();
            let next_level = next.map(|(level, _)| level);

            while let Some((left, _, op)) = pending
                .pop_if(|(_, level, _)| next_level.is_none_or(|next_level| next_level <= *level))
            {
                right = combine(left, op, right);
            }

            let Some((level, op)) = next else { return Ok(right) };
            pending.push((right, level, (offset, op)));
        }
    }

    /// Consumes the binary operator at the current position and returns it with its precedence.
    fn eat_operator(&mut self) -> Option<(usize, Op)> {
        let (_, Token::Punct(punct)) = self.peek()? else { return None };
        // The 7 is the largest number of operators on one precedence level.
        let mut operators =
            BINARY_OPERATORS.iter().enumerate().flat_map(|(level, ops)| ops.iter().zip([level; 7]));
        let ((_, op), level) = operators.find(|((candidate, _), _)| candidate == punct)?;
        self.tokens.next();

        Some((level, *op))
    }

    fn parse_unary(&mut self) -> Result<Expr> {
        let punct = ["!", "-"].into_iter().find(|punct| self.eat(punct));
        let mut count = usize::from(punct.is_some());
        while punct.is_some_and(|punct| self.eat(punct)) {
            count += 1;
        }

        let expr = self.parse_postfix()?;
        // The lexer reads 9223372036854775808 as `i64::MIN`, which is valid only after a `-` and
        // already includes it.
        if let Expr::Literal(val) = &expr
            && matches!(**val, Val::Int(i64::MIN))
        {
            if punct != Some("-") {
                return fail("invalid int literal: 9223372036854775808");
            }
            count -= 1;
        }

        // Two identical unary operators cancel out.
        Ok(match punct.and_then(|punct| punct.chars().next()) {
            Some(punct) if count % 2 == 1 => Expr::Unary(punct, Box::new(expr)),
            _ => expr,
        })
    }

    fn parse_postfix(&mut self) -> Result<Expr> {
        let operand = self.parse_primary()?;
        let mut members = Vec::new();
        while self.parse_member(&mut members)? {}
        Ok(if members.is_empty() { operand } else { Expr::Member(Box::new(operand), members) })
    }

    /// Parses one postfix operation. Returns `false` if there is none.
    fn parse_member(&mut self, members: &mut Vec<Member>) -> Result<bool> {
        let offset = self.current_offset();
        let has_dot = self.eat(".");
        let optional = self.eat(".?");

        if has_dot || optional {
            let name = self.parse_ident()?;
            let paren_offset = self.current_offset();
            members.push(if has_dot && self.eat("(") {
                self.parse_member_call(offset, paren_offset, name)?
            } else {
                Member::Field { name: name.into(), optional, offset }
            });

            return Ok(true);
        }

        let is_index = self.eat("[");
        let optional = self.eat("[?");
        if is_index || optional {
            let key = self.parse_expr()?;
            self.expect("]")?;
            members.push(Member::Index { key, optional });
        }

        Ok(is_index || optional)
    }

    fn parse_ident(&mut self) -> Result<String> {
        match self.tokens.next() {
            Some((_, Token::Ident(name))) => Ok(name),
            Some((offset, token)) => self.unexpected(offset, Some(&token)),
            None => self.unexpected(self.text.len(), None),
        }
    }

    fn parse_primary(&mut self) -> Result<Expr> {
        // A leading dot selects the root container, which is the only one.
        self.eat(".");
        let offset = self.current_offset();
        match self.tokens.next().map(|(_, token)| token) {
            Some(Token::Literal(val)) => Ok(Expr::Literal(val)),
            Some(Token::Punct("(")) => self.parse_parenthesized(),
            Some(Token::Punct("[")) => self.parse_list("]").map(Expr::List),
            Some(Token::Punct("{")) => self.parse_map(),
            Some(Token::Ident(name)) => self.parse_ident_expr(offset, name),
            token => self.expected_expression(offset, token.as_ref(), ""),
        }
    }

    fn parse_parenthesized(&mut self) -> Result<Expr> {
        let expr = self.parse_expr();
        if expr.is_ok() {
            self.expect(")")?;
        }
        expr
    }

    /// Parses an expression that starts with an identifier.
    fn parse_ident_expr(&mut self, offset: usize, mut name: String) -> Result<Expr> {
        if RESERVED.contains(&name.as_str()) {
            return error_at(self.text, offset, &format!("reserved identifier: {name}"));
        }
        if CONSTRUCTIBLE_TYPES.contains(&name.as_str()) && self.scope.contains(&name) {
            return self.parse_object_literal();
        }

        // These prefixes qualify a function name, unless a variable shadows them.
        let namespaces = ["cel", "optional", "math", "jsonpatch", "sets", "lists", "format", "ip"];
        if namespaces.contains(&name.as_str()) && !self.scope.contains(&name) && self.eat(".") {
            name = format!("{name}.{}", self.parse_ident()?);
        }
        if self.eat("(") {
            return self.parse_call(offset, &name);
        }
        if self.scope.contains(&name) {
            return Ok(Expr::Ident(name.into()));
        }

        if let Some(type_name) = TYPE_NAMES.iter().find(|type_name| **type_name == name) {
            return Ok(Expr::Literal(Val::Type(type_name).into()));
        }

        error_at(self.text, offset, &format!("undeclared reference to '{name}' (in container '')"))
    }

    /// Parses the rest of `Object.spec{field: value, …}` as a map. The type path is ignored.
    fn parse_object_literal(&mut self) -> Result<Expr> {
        while self.eat(".") {
            self.parse_ident()?;
        }

        self.expect("{")?;
        let mut fields = Vec::new();
        while !self.eat("}") {
            let name = self.parse_ident()?;
            self.expect(":")?;
            fields.push((Expr::Literal(Box::new(Val::text(&name))), self.parse_expr()?));

            if !self.eat(",") {
                self.expect("}")?;
                break;
            }
        }

        Ok(Expr::Map(fields))
    }

    /// Parses comma-separated expressions up to the `close` bracket.
    fn parse_list(&mut self, close: &str) -> Result<Vec<Expr>> {
        let mut list = Vec::new();
        while !self.eat(close) {
            if self.peek().is_none() {
                return self.expected_expression(
                    self.text.len(),
                    None,
                    if list.is_empty() { close } else { "" },
                );
            }

            list.push(self.parse_expr()?);
            if !self.eat(",") {
                self.expect(close)?;
                break;
            }
        }

        Ok(list)
    }

    fn parse_map(&mut self) -> Result<Expr> {
        let mut map = Vec::new();
        while !self.eat("}") {
            let key = self.parse_expr()?;
            self.expect(":")?;
            map.push((key, self.parse_expr()?));

            if !self.eat(",") {
                self.expect("}")?;
                break;
            }
        }

        Ok(Expr::Map(map))
    }

    /// Parses a global call or macro, after its opening parenthesis.
    fn parse_call(&mut self, position: usize, name: &str) -> Result<Expr> {
        if name == "cel.bind" {
            return self.parse_bind();
        }

        let mut args = self.parse_list(")")?;
        if name == "has" {
            if let (Some(Expr::Member(operand, mut members)), []) = (args.pop(), &*args)
                && let Some(Member::Field { name, optional: false, offset }) = members.pop()
            {
                let operand = if members.is_empty() {
                    operand
                } else {
                    Expr::Member(operand, members).into()
                };
                return Ok(Expr::Has { operand, name, offset });
            }

            return error_at(self.text, position, "invalid argument to has() macro");
        }

        self.check_declared(position, name, CallStyle::Global, args.len())?;
        Ok(Expr::Call { name: name.into(), args })
    }

    fn check_declared(
        &self,
        offset: usize,
        name: &str,
        style: CallStyle,
        arg_count: usize,
    ) -> Result<()> {
        if functions::is_declared(name, style, arg_count) {
            return Ok(());
        }

        error_at(self.text, offset, &format!("undeclared reference to '{name}' (in container '')"))
    }

    /// Parses the rest of `cel.bind(name, value, body)`.
    fn parse_bind(&mut self) -> Result<Expr> {
        let variable = self.parse_ident()?;
        self.expect(",")?;

        let value = Box::new(self.parse_expr()?);
        self.expect(",")?;
        self.scope.push(variable);

        let body = Box::new(self.parse_expr()?);
        let name = self.scope.pop().unwrap_or_default().into();
        self.expect(")")?;
        Ok(Expr::Bind { name, value, body })
    }

    /// Parses the rest of `.name(…)`, which is a comprehension or a member call.
    fn parse_member_call(
        &mut self,
        offset: usize,
        paren_offset: usize,
        name: String,
    ) -> Result<Member> {
        let Some((_, kind, var_count)) =
            COMPREHENSION_MACROS.iter().find(|(candidate, ..)| *candidate == name)
        else {
            let args = self.parse_list(")")?;
            self.check_declared(offset, &name, CallStyle::Member, args.len())?;
            return Ok(Member::Call { name: name.into(), args, offset: paren_offset });
        };

        let first_var = self.parse_ident()?;
        self.expect(",")?;

        let next = self.tokens.as_slice();
        let has_second_var = matches!(next, [(_, Token::Ident(_)), (_, Token::Punct(",")), ..]);
        let value_var = (*var_count == 2 || (*var_count == 0 && has_second_var))
            .then(|| self.parse_ident())
            .transpose()?;

        if value_var.is_some() {
            self.expect(",")?;
        }

        let outer_len = self.scope.len();
        self.scope.extend(std::iter::once(first_var.clone()).chain(value_var.clone()));

        let args = self.parse_list(")")?;
        self.scope.truncate(outer_len);

        let mut args = args.into_iter();
        // Assign the remaining arguments to the predicate and the transform, depending on the
        // macro.
        let (predicate, transform) = match (name.as_str(), args.next(), args.next()) {
            ("map" | "sortBy" | "optMap" | "optFlatMap", transform, None)
                if transform.is_some() =>
            {
                (None, transform)
            }
            ("map", predicate, transform) => (predicate, transform),
            (_, transform, None) if *var_count == 2 && transform.is_some() => (None, transform),
            (_, predicate, transform) if *var_count == 2 => (predicate, transform),
            (_, predicate, None) if predicate.is_some() => (predicate, None),
            _ => return error_at(self.text, offset, &format!("invalid arguments of {name}()")),
        };

        if args.next().is_some() || (predicate.is_none() && transform.is_none()) {
            return error_at(self.text, offset, &format!("invalid arguments of {name}()"));
        }

        let name = first_var.into();
        let value_var = value_var.map(Into::into);
        Ok(Member::Comprehension(Comprehension {
            kind: *kind,
            name,
            value_var,
            predicate,
            transform,
        }))
    }
}

/// Describes a token for error messages.
fn describe_token(token: Option<&Token>) -> String {
    match token {
        None => "<EOF>".to_owned(),
        Some(Token::Punct(punct)) => (*punct).to_owned(),
        Some(Token::Ident(name)) => name.clone(),
        Some(Token::Literal(val)) => format!("a {} literal", val.type_name()),
    }
}

/// Combines two operands, extending the left one if it is already a chain.
fn combine(left: Expr, (offset, op): (usize, Op), right: Expr) -> Expr {
    match (op, left) {
        (Op::Or | Op::And, Expr::Logical(is_or, mut operands)) if is_or == (op == Op::Or) => {
            operands.push(right);
            Expr::Logical(is_or, operands)
        }
        (Op::Or | Op::And, left) => Expr::Logical(op == Op::Or, vec![left, right]),
        (_, Expr::BinaryChain(first, mut rest)) => {
            rest.push((offset, op, right));
            Expr::BinaryChain(first, rest)
        }
        (_, left) => Expr::BinaryChain(Box::new(left), vec![(offset, op, right)]),
    }
}
