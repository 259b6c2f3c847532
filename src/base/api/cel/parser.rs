//! A recursive descent parser. It expands macros to loops and bindings.

use super::ast::{Expr, Fold, Loop, Op, Term};
use super::functions;
use super::lexer::{CompileError, Token, fault, tokens};
use super::value::Value;

/// The maximum nesting depth.
const DEPTH: usize = 64;
/// The maximum height of the tree, which bounds the recursion of everything that walks it.
const HEIGHT: usize = 160;
/// The maximum length of an expression.
const LENGTH: usize = 100_000;

/// Function namespaces.
const FAMILIES: &[&str] = &[
    "sets",
    "lists",
    "strings",
    "optional",
    "format",
    "ip",
    "cel",
    "jsonpatch",
];

/// Reserved words, which cannot name a variable or an unescaped field.
pub(crate) const RESERVED: &[&str] = &[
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
    "in",
];

pub(super) fn parse(text: &str) -> Result<Expr, CompileError> {
    if text.len() > LENGTH {
        return Err(fault(0, "the expression is too long"));
    }
    let mut parser = Parser {
        tokens: tokens(text)?,
        at: 0,
        depth: 0,
        height: 0,
    };
    let expression = parser.expression()?;
    match parser.peek() {
        Token::End => Ok(expression),
        _ => Err(parser.unexpected()),
    }
}

struct Parser {
    tokens: Vec<(usize, Token)>,
    at: usize,
    depth: usize,
    /// The height of the last parsed tree.
    height: usize,
}

impl Parser {
    fn peek(&self) -> &Token {
        &self.tokens[self.at].1
    }

    fn next(&mut self) -> Token {
        let token = self.peek().clone();
        if token != Token::End {
            self.at += 1;
        }
        token
    }

    /// The offset of the next token.
    fn here(&self) -> usize {
        self.tokens[self.at].0
    }

    fn unexpected(&self) -> CompileError {
        let (at, token) = &self.tokens[self.at];
        let what = match token {
            Token::Name(name) => name.clone(),
            Token::Sign(sign) => (*sign).to_owned(),
            Token::Literal(_) => "a literal".to_owned(),
            Token::End => "<EOF>".to_owned(),
        };
        fault(*at, &format!("Syntax error: mismatched input '{what}'"))
    }

    fn takes(&mut self, sign: &str) -> bool {
        let found = matches!(self.peek(), Token::Sign(one) if *one == sign);
        self.at += usize::from(found);
        found
    }

    fn expect(&mut self, sign: &str) -> Result<(), CompileError> {
        if self.takes(sign) {
            Ok(())
        } else {
            Err(self.unexpected())
        }
    }

    /// Accounts for a new node above the last tree and one of height `other`.
    fn grow(&mut self, other: usize) -> Result<(), CompileError> {
        self.height = self.height.max(other) + 1;
        if self.height > HEIGHT {
            return Err(self.too_deep());
        }
        Ok(())
    }

    fn too_deep(&self) -> CompileError {
        fault(self.here(), "expression recursion limit exceeded")
    }

    /// Parses a nested expression, within the depth limit.
    fn expression(&mut self) -> Result<Expr, CompileError> {
        self.depth += 1;
        if self.depth > DEPTH {
            return Err(self.too_deep());
        }
        let found = self.choice();
        self.depth -= 1;
        found
    }

    fn choice(&mut self) -> Result<Expr, CompileError> {
        let condition = self.or()?;
        let at = self.here();
        if !self.takes("?") {
            return Ok(condition);
        }
        let first = self.height;
        let yes = self.or()?;
        let second = self.height;
        self.expect(":")?;
        let no = self.expression()?;
        self.grow(first.max(second))?;
        let term = Term::Choice(condition.into(), yes.into(), no.into());
        Ok(Expr { at, term })
    }

    fn or(&mut self) -> Result<Expr, CompileError> {
        self.junction("||", Self::and, |a, b| Term::Or(a.into(), b.into()))
    }

    fn and(&mut self) -> Result<Expr, CompileError> {
        self.junction("&&", Self::relation, |a, b| Term::And(a.into(), b.into()))
    }

    /// Parses a chain of one logical operator into a balanced tree.
    fn junction(
        &mut self,
        sign: &str,
        term: fn(&mut Self) -> Result<Expr, CompileError>,
        both: fn(Expr, Expr) -> Term,
    ) -> Result<Expr, CompileError> {
        let mut terms = vec![term(self)?];
        let mut highest = self.height;
        let at = self.here();
        while self.takes(sign) {
            terms.push(term(self)?);
            highest = highest.max(self.height);
        }
        self.height = highest;
        while terms.len() > 1 {
            self.grow(0)?;
            let mut rest = terms.into_iter();
            terms = Vec::new();
            while let Some(first) = rest.next() {
                terms.push(match rest.next() {
                    Some(second) => {
                        let term = both(first, second);
                        Expr { at, term }
                    }
                    None => first,
                });
            }
        }
        terms.pop().ok_or_else(|| self.unexpected())
    }

    /// Parses left-associative operators of one precedence level.
    fn chain(
        &mut self,
        known: &[Op],
        operand: fn(&mut Self) -> Result<Expr, CompileError>,
    ) -> Result<Expr, CompileError> {
        let mut left = operand(self)?;
        loop {
            let at = self.here();
            let Some(op) = self.operator(known) else {
                return Ok(left);
            };
            let height = self.height;
            let right = operand(self)?;
            self.grow(height)?;
            let term = Term::Binary(op, left.into(), right.into());
            left = Expr { at, term };
        }
    }

    fn operator(&mut self, known: &[Op]) -> Option<Op> {
        let found = known.iter().find(|op| match self.peek() {
            Token::Sign(sign) => *sign == op.text(),
            Token::Name(name) => name == op.text(),
            _ => false,
        });
        self.at += usize::from(found.is_some());
        found.copied()
    }

    fn relation(&mut self) -> Result<Expr, CompileError> {
        const KNOWN: &[Op] = &[
            Op::Equal,
            Op::NotEqual,
            Op::Less,
            Op::LessOrEqual,
            Op::Greater,
            Op::GreaterOrEqual,
            Op::In,
        ];
        self.chain(KNOWN, Self::sum)
    }

    fn sum(&mut self) -> Result<Expr, CompileError> {
        self.chain(&[Op::Add, Op::Subtract], Self::product)
    }

    fn product(&mut self) -> Result<Expr, CompileError> {
        self.chain(&[Op::Multiply, Op::Divide, Op::Modulo], Self::unary)
    }

    fn unary(&mut self) -> Result<Expr, CompileError> {
        let mut count = 0;
        let at = self.here();
        if self.takes("!") {
            count += 1;
            while self.takes("!") {
                count += 1;
            }
            let of = self.member()?;
            return Ok(match count % 2 {
                0 => of,
                _ => Expr {
                    at,
                    term: Term::Not(of.into()),
                },
            });
        }
        while self.takes("-") {
            count += 1;
        }
        if count % 2 == 0 && *self.peek() == Token::Literal(Value::Int(i64::MIN)) {
            return Err(self.unexpected());
        }
        let of = self.member()?;
        if count % 2 == 0 {
            return Ok(of);
        }
        let term = match of.term {
            Term::Literal(Value::Int(value)) => Term::Literal(Value::Int(value.wrapping_neg())),
            Term::Literal(Value::Double(value)) => Term::Literal(Value::Double(-value)),
            _ => Term::Negate(of.into()),
        };
        Ok(Expr { at, term })
    }

    fn member(&mut self) -> Result<Expr, CompileError> {
        let mut of = self.primary()?;
        loop {
            let height = self.height;
            let at = self.here();
            if self.takes("[") {
                let optional = self.takes("?");
                let index = Box::new(self.expression()?);
                self.expect("]")?;
                self.grow(height)?;
                let term = Term::Index {
                    of: of.into(),
                    index,
                    optional,
                };
                of = Expr { at, term };
            } else if self.takes(".") {
                let optional = self.takes("?");
                let Token::Name(field) = self.next() else {
                    self.at = self.at.saturating_sub(1);
                    return Err(self.unexpected());
                };
                let open = self.here();
                of = if !optional && self.takes("(") {
                    let arguments = self.arguments(")")?;
                    self.grow(height)?;
                    self.call(open, Some(of), field, arguments)?
                } else {
                    self.grow(height)?;
                    let whole = type_name(&of).map(|name| format!("{name}.{field}"));
                    let term = match whole.filter(|name| functions::type_named(name).is_some()) {
                        Some(name) => Term::Name(name),
                        None => Term::Select {
                            of: of.into(),
                            field,
                            test: false,
                            optional,
                        },
                    };
                    Expr { at, term }
                };
            } else if let Some(name) = type_name(&of).filter(|_| self.takes("{")) {
                let term = self.message(name)?;
                of = Expr { at, term };
            } else {
                return Ok(of);
            }
        }
    }

    fn message(&mut self, name: String) -> Result<Term, CompileError> {
        let (mut fields, mut highest) = (Vec::new(), 0);
        while !self.takes("}") {
            if !fields.is_empty() {
                self.expect(",")?;
                if self.takes("}") {
                    break;
                }
            }
            let optional = self.takes("?");
            let Token::Name(field) = self.next() else {
                self.at = self.at.saturating_sub(1);
                return Err(self.unexpected());
            };
            self.expect(":")?;
            fields.push((optional, field, self.expression()?));
            highest = highest.max(self.height);
        }
        self.height = highest;
        self.grow(0)?;
        Ok(Term::Message(name, fields))
    }

    fn arguments(&mut self, end: &str) -> Result<Vec<Expr>, CompileError> {
        let (mut all, mut highest) = (Vec::new(), 0);
        while !self.takes(end) {
            if !all.is_empty() {
                self.expect(",")?;
            }
            all.push(self.expression()?);
            highest = highest.max(self.height);
        }
        self.height = highest;
        Ok(all)
    }

    fn primary(&mut self) -> Result<Expr, CompileError> {
        if self.takes("(") {
            let inner = self.expression()?;
            self.expect(")")?;
            return Ok(inner);
        }
        let at = self.here();
        if self.takes("[") {
            let term = self.list()?;
            return Ok(Expr { at, term });
        }
        if self.takes("{") {
            let term = self.map()?;
            return Ok(Expr { at, term });
        }
        // A leading dot refers to the root scope, which holds all variables.
        self.takes(".");
        let at = self.here();
        match self.peek().clone() {
            Token::Literal(value) => {
                let minus = |at: usize| self.tokens[at].1 == Token::Sign("-");
                let smallest = value == Value::Int(i64::MIN);
                if smallest && !self.at.checked_sub(1).is_some_and(minus) {
                    return Err(self.unexpected());
                }
                self.at += 1;
                self.height = 1;
                let term = Term::Literal(value);
                Ok(Expr { at, term })
            }
            Token::Name(name) if !RESERVED.contains(&name.as_str()) => {
                self.at += 1;
                let open = self.here();
                if self.takes("(") {
                    let arguments = self.arguments(")")?;
                    self.grow(0)?;
                    return self.call(open, None, name, arguments);
                }
                self.height = 1;
                let term = Term::Name(name);
                Ok(Expr { at, term })
            }
            _ => Err(self.unexpected()),
        }
    }

    fn list(&mut self) -> Result<Term, CompileError> {
        let (mut items, mut highest) = (Vec::new(), 0);
        while !self.takes("]") {
            if !items.is_empty() {
                self.expect(",")?;
                if self.takes("]") {
                    break;
                }
            }
            let optional = self.takes("?");
            items.push((optional, self.expression()?));
            highest = highest.max(self.height);
        }
        self.height = highest;
        self.grow(0)?;
        Ok(Term::List(items))
    }

    fn map(&mut self) -> Result<Term, CompileError> {
        let (mut items, mut highest) = (Vec::new(), 0);
        while !self.takes("}") {
            if !items.is_empty() {
                self.expect(",")?;
                if self.takes("}") {
                    break;
                }
            }
            let optional = self.takes("?");
            let key = self.expression()?;
            highest = highest.max(self.height);
            self.expect(":")?;
            items.push((optional, key, self.expression()?));
            highest = highest.max(self.height);
        }
        self.height = highest;
        self.grow(0)?;
        Ok(Term::Map(items))
    }

    fn call(
        &mut self,
        at: usize,
        on: Option<Expr>,
        name: String,
        arguments: Vec<Expr>,
    ) -> Result<Expr, CompileError> {
        let wrong = |why: &str| fault(at, why);
        let called = |name: String, arguments: Vec<Expr>| Term::Call {
            name,
            on: None,
            arguments,
        };
        let term = match on {
            None if name == "has" => {
                let at = arguments.first().map_or(at, |argument| argument.at);
                has(arguments).ok_or_else(|| fault(at, "invalid argument to has() macro"))?
            }
            None => called(name, arguments),
            Some(on) => match family(&on, &name, arguments.len()) {
                Some(name) if name == "cel.bind" => {
                    bind(arguments).ok_or_else(|| wrong("invalid use of cel.bind"))?
                }
                Some(name) => called(name, arguments),
                None => looping(on, name, arguments).map_err(|why| wrong(&why))?,
            },
        };
        Ok(Expr { at, term })
    }
}

/// The qualified type name of an object literal: `A.b.c`.
fn type_name(expression: &Expr) -> Option<String> {
    match &expression.term {
        Term::Name(name) => Some(name.clone()),
        Term::Select {
            of,
            field,
            test: false,
            optional: false,
        } => Some(format!("{}.{field}", type_name(of)?)),
        _ => None,
    }
}

/// The qualified name of a namespaced function. `ip.isCanonical('…')` has an argument; the method on a variable named
/// `ip` has none.
fn family(on: &Expr, name: &str, arguments: usize) -> Option<String> {
    let Term::Name(family) = &on.term else {
        return None;
    };
    let known = FAMILIES.contains(&family.as_str())
        && (family != "ip" || (name == "isCanonical" && arguments == 1));
    known.then(|| format!("{family}.{name}"))
}

fn has(arguments: Vec<Expr>) -> Option<Term> {
    let [argument] = <[Expr; 1]>::try_from(arguments).ok()?;
    match argument.term {
        Term::Select {
            of,
            field,
            test: false,
            optional: false,
        } => Some(Term::Select {
            of,
            field,
            test: true,
            optional: false,
        }),
        _ => None,
    }
}

fn bind(arguments: Vec<Expr>) -> Option<Term> {
    let [name, value, body] = <[Expr; 3]>::try_from(arguments).ok()?;
    Some(Term::Bind {
        name: simple(&name)?,
        value: value.into(),
        body: body.into(),
    })
}

fn simple(name: &Expr) -> Option<String> {
    match &name.term {
        Term::Name(name) => Some(name.clone()),
        _ => None,
    }
}

/// Builds a method call, or expands a macro.
fn looping(on: Expr, name: String, mut arguments: Vec<Expr>) -> Result<Term, String> {
    let wrong = || format!("argument must be a simple name: {name}");
    if matches!(name.as_str(), "optMap" | "optFlatMap") && arguments.len() == 2 {
        let body = arguments.pop().map(Box::new).ok_or_else(wrong)?;
        return Ok(Term::OptMap {
            of: on.into(),
            name: arguments.first().and_then(simple).ok_or_else(wrong)?,
            body,
            flat: name == "optFlatMap",
        });
    }
    // The number of loop variables, and whether there is a filter.
    let (fold, names, filter) = match (name.as_str(), arguments.len()) {
        ("all", 2) => (Fold::All, 1, false),
        ("all", 3) => (Fold::All, 2, false),
        ("exists", 2) => (Fold::Exists, 1, false),
        ("exists", 3) => (Fold::Exists, 2, false),
        ("exists_one" | "existsOne", 2) => (Fold::ExistsOne, 1, false),
        ("exists_one" | "existsOne", 3) => (Fold::ExistsOne, 2, false),
        ("filter", 2) => (Fold::Filter, 1, false),
        ("map", 2) => (Fold::Map, 1, false),
        ("map", 3) => (Fold::Map, 1, true),
        ("transformList", 3) => (Fold::Map, 2, false),
        ("transformList", 4) => (Fold::Map, 2, true),
        ("transformMap", 3) => (Fold::TransformMap, 2, false),
        ("transformMap", 4) => (Fold::TransformMap, 2, true),
        ("transformMapEntry", 3) => (Fold::TransformMapEntry, 2, false),
        ("transformMapEntry", 4) => (Fold::TransformMapEntry, 2, true),
        ("sortBy", 2) => (Fold::SortBy, 1, false),
        _ => {
            return Ok(Term::Call {
                name,
                on: Some(on.into()),
                arguments,
            });
        }
    };
    let body = arguments.pop().ok_or_else(wrong)?;
    let filter = if filter { arguments.pop() } else { None };
    let names: Option<Vec<String>> = arguments.iter().take(names).map(simple).collect();
    Ok(Term::Loop(Box::new(Loop {
        fold,
        range: on,
        names: names.ok_or_else(wrong)?,
        filter,
        body,
    })))
}
