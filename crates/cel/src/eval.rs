//! The value of a tree.

use std::cmp::Ordering;
use std::sync::Arc;

use crate::parser::{Expr, Kind, Loop, Member, Op};
use crate::{Entries, Error, Key, Result, Val, fail, functions, library};

/// Steps after which an expression is given up: one for each part of it, and one for [`STEP_SIZE`] of what it reads.
const STEPS_MAX: usize = 200_000;
/// Characters or items that are worked on in a step.
const STEP_SIZE: usize = 10;
/// How deep the tree of an expression may be, which is walked by recursion.
const DEPTH_MAX: usize = 500;

/// The steps that reading a pattern takes, and how many are read only once.
const PATTERN_STEPS: usize = 1000;
const PATTERNS_KEPT: usize = 8;

/// The steps that are left, and the patterns that are paid for.
pub(super) struct Steps(usize, Vec<Arc<str>>);

impl Steps {
    pub(super) fn compile(&mut self, pattern: &Arc<str>) -> Result<()> {
        if self.1.contains(pattern) {
            return Ok(());
        }
        self.1.insert(0, pattern.clone());
        self.1.truncate(PATTERNS_KEPT);
        self.take(PATTERN_STEPS)
    }

    pub(super) fn take(&mut self, n: usize) -> Result<()> {
        self.0 = self.0.saturating_sub(n);
        if self.0 == 0 {
            return fail("operation cancelled: actual cost limit exceeded");
        }
        Ok(())
    }

    /// As many as working on so many characters or items takes.
    pub(super) fn read(&mut self, size: usize) -> Result<()> {
        self.take(size / STEP_SIZE)
    }

    /// Whether two values are the same, which is long to find out where parts of them are used again and again.
    pub(super) fn same(&mut self, a: &Val, b: &Val) -> Result<bool> {
        self.take(1)?;
        self.read(a.size().min(b.size()))?;
        match (a, b) {
            (Val::List(a), Val::List(b)) if a.unordered && a.len() == b.len() => {
                for (item, other) in a.iter().zip(b.iter()) {
                    if !self.same(item, other)? && self.position(b, item, false)?.is_none() {
                        return Ok(false);
                    }
                }
                Ok(true)
            }
            (Val::List(a), Val::List(b)) if a.len() == b.len() => {
                self.all_same(a.iter().zip(b.iter()))
            }
            (Val::Map(a), Val::Map(b)) if a.of.keys().eq(b.of.keys()) => {
                self.all_same(a.of.values().zip(b.of.values()))
            }
            (Val::Optional(Some(a)), Val::Optional(Some(b))) => self.same(a, b),
            (Val::Null, Val::Null) | (Val::Optional(None), Val::Optional(None)) => Ok(true),
            _ => Ok(a.order(b) == Some(Ordering::Equal)),
        }
    }

    fn all_same<'a>(&mut self, pairs: impl Iterator<Item = (&'a Val, &'a Val)>) -> Result<bool> {
        for (a, b) in pairs {
            if !self.same(a, b)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Where in a list a value is first, or last.
    pub(super) fn position(
        &mut self,
        list: &[Val],
        val: &Val,
        last: bool,
    ) -> Result<Option<usize>> {
        for n in 0..list.len() {
            let n = if last { list.len() - 1 - n } else { n };
            if self.same(&list[n], val)? {
                return Ok(Some(n));
            }
        }
        Ok(None)
    }
}

struct Scope<'a> {
    names: Vec<(&'a str, Val)>,
    steps: Steps,
    depth: usize,
}

pub(super) fn run(expr: &Expr, variables: &[(&str, Val)]) -> Result<Val> {
    Scope { names: variables.to_vec(), steps: Steps(STEPS_MAX, Vec::new()), depth: 0 }.eval(expr)
}

/// Whether two values are the same, however long it takes to find out.
pub(super) fn same(a: &Val, b: &Val) -> bool {
    Steps(usize::MAX, Vec::new()).same(a, b) == Ok(true)
}

pub(super) fn no_overload<T>() -> Result<T> {
    fail("no such overload")
}

fn truth(val: &Val) -> Result<bool> {
    match val {
        Val::Bool(b) => Ok(*b),
        _ => no_overload(),
    }
}

fn no_key<T>(key: impl std::fmt::Display) -> Result<T> {
    fail(format!("no such key: {key}"))
}

/// What a map has under a key.
fn entry(map: &Entries, key: &Key) -> Option<Val> {
    let nothing = || map.open.then(|| Val::Map(Arc::default()));
    map.of.get(key).cloned().or_else(nothing)
}

/// An item of a list or map; `None` where it is not there.
fn item(of: &Val, key: &Val) -> Result<Option<Val>> {
    match of {
        Val::Map(map) => Ok(entry(map, &key.key()?)),
        Val::List(list) => match key.whole() {
            Some(n) => Ok(usize::try_from(n).ok().and_then(|n| list.get(n)).cloned()),
            None => no_overload(),
        },
        Val::Optional(Some(val)) => item(val, key),
        Val::Optional(None) => Ok(None),
        Val::Authorizer(authorizer) => match key {
            Val::Text(name) => Ok(authorizer.part(name)),
            _ => no_overload(),
        },
        _ => no_overload(),
    }
}

impl<'a> Scope<'a> {
    fn eval(&mut self, expr: &'a Expr) -> Result<Val> {
        self.steps.take(1)?;
        if self.depth == DEPTH_MAX {
            return fail(format!("expression recursion limit exceeded: {DEPTH_MAX}"));
        }
        self.depth += 1;
        let val = self.value(expr);
        self.depth -= 1;
        val
    }

    /// Every arm is a call: what it needs on the stack is not needed once for each level of the tree.
    fn value(&mut self, expr: &'a Expr) -> Result<Val> {
        match expr {
            Expr::Value(val) => Ok((**val).clone()),
            Expr::Name(name) => self.named(name),
            Expr::Member(of, members) => self.member(of, members),
            Expr::Has { of, name, .. } => self.has(of, name),
            Expr::Call { name, args } => self.call(name, None, args),
            Expr::Unary(sign, of) => self.eval(of).and_then(|of| unary(*sign, &of)),
            Expr::Logic(or, sides) => self.logic(*or, sides),
            Expr::Chain(first, rest) => self.chain(first, rest),
            Expr::Choice(choices, last) => self.choice(choices, last),
            Expr::List(items) => self.all(items).map(|items| Val::List(items.into())),
            Expr::Map(entries) => self.map(entries),
            Expr::Bind { name, value, body } => {
                let value = self.eval(value)?;
                self.with(name, value, body)
            }
        }
    }

    fn with(&mut self, name: &'a str, value: Val, body: &'a Expr) -> Result<Val> {
        self.names.push((name, value));
        let result = self.eval(body);
        self.names.pop();
        result
    }

    fn named(&self, name: &str) -> Result<Val> {
        match self.names.iter().rev().find(|(known, _)| *known == name) {
            Some((_, val)) => Ok(val.clone()),
            None => fail(format!("no such attribute(s): {name}")),
        }
    }

    fn all(&mut self, exprs: &'a [Expr]) -> Result<Vec<Val>> {
        exprs.iter().map(|expr| self.eval(expr)).collect()
    }

    fn member(&mut self, of: &'a Expr, members: &'a [Member]) -> Result<Val> {
        let mut of = self.eval(of)?;
        for member in members {
            self.steps.take(1)?;
            of = match member {
                Member::Field { name, maybe, .. } => part(&of, &Val::text(name), *maybe)?,
                Member::Item { key, maybe } => part(&of, &self.eval(key)?, *maybe)?,
                Member::Call { name, args, .. } => self.call(name, Some(&of), args)?,
                Member::Loop(each @ Loop { kind: Kind::Maybe(flat), item: Some(item), .. }) => {
                    match of {
                        Val::Optional(Some(val)) => {
                            let made = self.with(&each.name, Val::clone(&val), item)?;
                            if *flat { made } else { Val::Optional(Some(made.into())) }
                        }
                        Val::Optional(None) => of,
                        _ => return no_overload(),
                    }
                }
                Member::Loop(each) => self.each(&of, each)?,
            };
        }
        Ok(of)
    }

    fn has(&mut self, of: &'a Expr, name: &str) -> Result<Val> {
        let of = self.eval(of)?;
        match if let Val::Optional(Some(of)) = &of { of } else { &of } {
            Val::Map(map) => Ok(Val::Bool(map.of.contains_key(&Key::Text(name.into())))),
            Val::Optional(None) => Ok(Val::Bool(false)),
            _ => no_overload(),
        }
    }

    fn call(&mut self, name: &str, on: Option<&Val>, args: &'a [Expr]) -> Result<Val> {
        let args = self.all(args)?;
        functions::call(name, on, &args, &mut self.steps)
    }

    fn chain(&mut self, first: &'a Expr, rest: &'a [(usize, Op, Expr)]) -> Result<Val> {
        let mut left = self.eval(first)?;
        for (_, op, right) in rest {
            let right = self.eval(right)?;
            left = binary(*op, &left, &right, &mut self.steps)?;
        }
        Ok(left)
    }

    fn choice(&mut self, choices: &'a [[Expr; 2]], last: &'a Expr) -> Result<Val> {
        for [test, one] in choices {
            if truth(&self.eval(test)?)? {
                return self.eval(one);
            }
        }
        self.eval(last)
    }

    fn map(&mut self, entries: &'a [(Expr, Expr)]) -> Result<Val> {
        let mut map = Entries::default();
        for (key, val) in entries {
            let key = self.eval(key)?.key()?;
            let val = self.eval(val)?;
            if map.of.insert(key.clone(), val).is_some() {
                return fail(format!("Failed with repeated key: {key}"));
            }
        }
        Ok(Val::Map(Arc::new(map)))
    }

    /// `||` and `&&`: one side that decides makes up for an error of another.
    fn logic(&mut self, decides: bool, sides: &'a [Expr]) -> Result<Val> {
        let mut result = Ok(Val::Bool(!decides));
        for side in sides {
            match self.eval(side).and_then(|val| truth(&val)) {
                Ok(truth) if truth == decides => return Ok(Val::Bool(decides)),
                Err(error) if result.is_ok() => result = Err(error),
                _ => {}
            }
        }
        result
    }

    fn each(&mut self, over: &Val, each: &'a Loop) -> Result<Val> {
        let (items, list): (Vec<(Val, Val)>, bool) = match over {
            Val::List(items) => {
                let numbered = items.iter().enumerate();
                (numbered.map(|(n, val)| (functions::count(n), val.clone())).collect(), true)
            }
            Val::Map(map) => {
                (map.of.iter().map(|(key, val)| (key.val(), val.clone())).collect(), false)
            }
            _ => return no_overload(),
        };
        let (mut kept, mut found, mut failed) = (Vec::new(), 0, None);
        for (key, val) in items {
            let named = self.names.len();
            let item = if list { &val } else { &key };
            match &each.second {
                Some(second) => {
                    self.names.extend([(&*each.name, key.clone()), (second, val.clone())])
                }
                None => self.names.push((&each.name, item.clone())),
            }
            let test = each
                .test
                .as_ref()
                .map_or(Ok(true), |test| self.eval(test).and_then(|val| truth(&val)));
            let become_ = match (&test, &each.item) {
                (Ok(true), Some(item)) => self.eval(item),
                _ => Ok(item.clone()),
            };
            self.names.truncate(named);
            match (each.kind, test) {
                (Kind::All, Ok(false)) => return Ok(Val::Bool(false)),
                (Kind::Exists, Ok(true)) => return Ok(Val::Bool(true)),
                // Another item may still decide.
                (Kind::All | Kind::Exists, Err(error)) => failed = Some(error),
                (_, Err(error)) => return Err(error),
                (Kind::ExistsOne, Ok(true)) => found += 1,
                (Kind::Each | Kind::Keyed | Kind::Merged, Ok(true)) => kept.push((key, become_?)),
                (Kind::Sorted, _) => kept.push((become_?, val)),
                _ => {}
            }
        }
        match (each.kind, failed) {
            (_, Some(error)) => Err(error),
            (Kind::Each, None) => Ok(Val::List(kept.into_iter().map(|(_, val)| val).collect())),
            (Kind::Sorted, None) => functions::sorted(kept),
            (Kind::Keyed, None) => {
                let entries = kept.into_iter().map(|(key, val)| Ok((key.key()?, val)));
                merged(entries.collect::<Result<Vec<_>>>()?)
            }
            (Kind::Merged, None) => {
                let mut entries = Vec::new();
                for (_, val) in kept {
                    let Val::Map(map) = val else { return no_overload() };
                    entries.extend(map.of.iter().map(|(key, val)| (key.clone(), val.clone())));
                }
                merged(entries)
            }
            (Kind::ExistsOne, None) => Ok(Val::Bool(found == 1)),
            (kind, None) => Ok(Val::Bool(kind == Kind::All)),
        }
    }
}

/// A map of entries, none of which may come twice.
fn merged(entries: Vec<(Key, Val)>) -> Result<Val> {
    let mut map = Entries::default();
    for (key, val) in entries {
        if map.of.insert(key.clone(), val).is_some() {
            return fail(format!("insert failed: key {key} already exists"));
        }
    }
    Ok(Val::Map(Arc::new(map)))
}

/// A part of something; wrapped where it may be missing.
fn part(of: &Val, key: &Val, maybe: bool) -> Result<Val> {
    let found = item(of, key)?;
    if maybe || matches!(of, Val::Optional(_)) {
        return Ok(Val::Optional(found.map(Arc::new)));
    }
    match (found, of) {
        (Some(val), _) => Ok(val),
        (None, Val::List(_)) => match key.whole() {
            Some(n) => fail(format!("index out of bounds: {n}")),
            None => no_overload(),
        },
        (None, _) => no_key(key.key()?),
    }
}

fn unary(sign: char, of: &Val) -> Result<Val> {
    match (sign, of) {
        ('!', _) => truth(of).map(|truth| Val::Bool(!truth)),
        (_, Val::Int(n)) => n.checked_neg().map(Val::Int).ok_or_else(overflow),
        (_, Val::Double(n)) => Ok(Val::Double(-n)),
        _ => no_overload(),
    }
}

fn overflow() -> Error {
    Error("integer overflow".to_owned())
}

fn binary(op: Op, a: &Val, b: &Val, steps: &mut Steps) -> Result<Val> {
    let ordered = |wanted: &[Ordering]| match a.order(b) {
        Some(order) => Ok(Val::Bool(wanted.contains(&order))),
        // A number that is none compares with nothing.
        None if a.double().is_some() && b.double().is_some() => Ok(Val::Bool(false)),
        None => no_overload(),
    };
    match op {
        Op::Equal => return steps.same(a, b).map(Val::Bool),
        Op::NotEqual => return steps.same(a, b).map(|same| Val::Bool(!same)),
        Op::In => {
            return match b {
                Val::List(list) => Ok(Val::Bool(steps.position(list, a, false)?.is_some())),
                Val::Map(map) => Ok(Val::Bool(a.key().is_ok_and(|key| map.of.contains_key(&key)))),
                _ => no_overload(),
            };
        }
        _ => steps.read(a.size().saturating_add(b.size()))?,
    }
    match op {
        Op::Less => ordered(&[Ordering::Less]),
        Op::LessOrEqual => ordered(&[Ordering::Less, Ordering::Equal]),
        Op::Greater => ordered(&[Ordering::Greater]),
        Op::GreaterOrEqual => ordered(&[Ordering::Greater, Ordering::Equal]),
        _ => arithmetic(op, a, b),
    }
}

/// Wide enough for what does not fit the type of the numbers.
fn whole(op: Op, a: i128, b: i128) -> Result<i128> {
    Ok(match op {
        Op::Plus => a + b,
        Op::Minus => a - b,
        Op::Times => a.saturating_mul(b),
        Op::Over if b == 0 => return fail("division by zero"),
        Op::Over => a / b,
        _ if b == 0 => return fail("modulus by zero"),
        // As the processor has it, which also divides.
        _ if b == -1 && a == i64::MIN.into() => return Err(overflow()),
        _ => a % b,
    })
}

fn arithmetic(op: Op, a: &Val, b: &Val) -> Result<Val> {
    match (a, b) {
        (Val::Int(a), Val::Int(b)) => {
            let result = whole(op, (*a).into(), (*b).into())?;
            result.try_into().map(Val::Int).map_err(|_| overflow())
        }
        (Val::Uint(a), Val::Uint(b)) => {
            let result = whole(op, (*a).into(), (*b).into())?;
            let result = result.try_into().map(Val::Uint);
            result.map_err(|_| Error("unsigned integer overflow".to_owned()))
        }
        (Val::Double(a), Val::Double(b)) => Ok(Val::Double(match op {
            Op::Plus => a + b,
            Op::Minus => a - b,
            Op::Times => a * b,
            Op::Over => a / b,
            _ => return no_overload(),
        })),
        (Val::Text(a), Val::Text(b)) if op == Op::Plus => Ok(Val::text(&format!("{a}{b}"))),
        (Val::Bytes(a), Val::Bytes(b)) if op == Op::Plus => {
            Ok(Val::Bytes(a.iter().chain(b.iter()).copied().collect()))
        }
        (Val::List(a), Val::List(b)) if op == Op::Plus => {
            Ok(Val::List(a.iter().chain(b.iter()).cloned().collect()))
        }
        _ => library::arithmetic(op, a, b),
    }
}
