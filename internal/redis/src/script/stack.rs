//! Passes values between Rust and Lua on Lua's stack. It has all of the sandbox's unsafe code.
//!
//! Under a memory limit, mlua makes a protected call for each string and each table entry that it creates. Here, Rust code
//! borrows its [`Arguments`] from the stack and describes its results as [`Values`], which are then created in one go.
//!
//! # Invariants
//!
//! A Lua error is a `longjmp`, and any allocation may raise one. Therefore:
//!
//! - Code outside this file runs only between Lua calls that can raise, and reads only with calls that cannot.
//! - A frame that such a call can skip owns nothing with a destructor.
//! - No panic unwinds into Lua.
//! - The stack is grown before it is used. No access is subject to a metatable.

#![expect(unsafe_code, reason = "mlua's safe interface makes a protected call for each value")]

use super::limits::raise;
use bytes::Bytes;
use mlua::{FromLuaMulti, Function, Lua, ffi, lua_State};
use std::any::Any;
use std::cell::Cell;
use std::ffi::c_int;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::ptr;

/// The most tables within each other that a function can read. Each takes two slots.
pub(super) const MAX_READ_DEPTH: usize = 16;

/// Runs the [`function`] with a number. An error is raised as its text.
pub(super) type Handler<'a> = &'a mut dyn FnMut(u8, Arguments<'_>, &mut Values) -> mlua::Result<()>;

/// The state of [`serve`]. Its frame is outside the protected call that runs the script, so no error skips it.
struct Service<'a> {
    handler: Handler<'a>,
    results: Values,
    panic: Option<Box<dyn Any + Send>>,
}

thread_local! {
    /// The [`Service`] of the running script. It is null outside [`serve`], and while a function is using it.
    static SERVICE: Cell<*mut ()> = const { Cell::new(ptr::null_mut()) };
}

/// Sets [`SERVICE`] when it is dropped.
struct Restore(*mut ());

impl Drop for Restore {
    fn drop(&mut self) {
        SERVICE.set(self.0);
    }
}

/// Lets `handler` answer the calls of every [`function`] during `run`.
pub(super) fn serve<T>(handler: Handler<'_>, run: impl FnOnce() -> T) -> T {
    let mut service = Service { handler, results: Values::default(), panic: None };
    let restore = Restore(SERVICE.replace((&raw mut service).cast()));
    let result = run();
    drop(restore);
    service.panic.map_or(result, |panic| resume_unwind(panic))
}

/// A Lua function that calls the handler of [`serve`] with `NUMBER`.
pub(super) fn function<const NUMBER: u8>(lua: &Lua) -> mlua::Result<Function> {
    // SAFETY: `enter` keeps to the rules of the C API, and does not unwind.
    unsafe { lua.create_c_function(enter::<NUMBER>) }
}

unsafe extern "C-unwind" fn enter<const NUMBER: u8>(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls this with a valid state and `LUA_MINSTACK` free slots, and nothing here has a destructor. A service
    // that is not null is alive, because `serve` unsets it before it returns. It is unset while the handler has it, and
    // pushing the results runs no script, so no other reference to it exists.
    unsafe {
        let count = ffi::lua_gettop(state);
        let wanted = 2 * MAX_READ_DEPTH as c_int;
        let free = if ffi::lua_checkstack(state, wanted) == 0 { ffi::LUA_MINSTACK } else { wanted };
        let Some(service) = SERVICE.get().cast::<Service>().as_mut() else {
            ffi::lua_pushliteral(state, c"no script is running");
            ffi::lua_error(state)
        };
        let stack = Stack { state, ceiling: count + free, lifetime: PhantomData };
        let is_ok = service.answer(NUMBER, Arguments { stack, indexes: 1..count + 1 });
        ffi::lua_settop(state, 0);
        service.results.push_all(state);
        service.results.clear();
        if is_ok { ffi::lua_gettop(state) } else { ffi::lua_error(state) }
    }
}

impl Service<'_> {
    /// Leaves the results in `results`, or else the text of an error. Returns whether it succeeded.
    fn answer(&mut self, number: u8, arguments: Arguments<'_>) -> bool {
        let _restore = Restore(SERVICE.replace(ptr::null_mut()));
        self.results.clear();
        let call = AssertUnwindSafe(|| (self.handler)(number, arguments, &mut self.results));
        let text = match self.panic.is_none().then(|| catch_unwind(call)) {
            Some(Ok(Ok(()))) => return true,
            Some(Ok(Err(mlua::Error::RuntimeError(text)))) => text,
            Some(Ok(Err(error))) => error.to_string(),
            panicked => {
                self.panic = self.panic.take().or(panicked.and_then(Result::err));
                "internal error".to_owned()
            }
        };
        self.results.clear();
        self.results.string(text);
        false
    }
}

/// The stack of a running [`function`]. The values that it had at the start of `'a` stay on it for that long.
#[derive(Clone, Copy)]
struct Stack<'a> {
    state: *mut lua_State,
    /// The highest index that may be used.
    ceiling: c_int,
    lifetime: PhantomData<&'a ()>,
}

/// A value on the stack.
#[derive(Clone, Copy)]
pub(super) enum Item<'a> {
    Boolean(bool),
    Number(f64),
    String(&'a [u8]),
    Table(Table<'a>),
    /// Nil, a function or userdata.
    Other,
}

impl<'a> Stack<'a> {
    /// # Safety
    /// The value at `index` must stay there for `'a`.
    unsafe fn item(self, index: c_int) -> Item<'a> {
        // SAFETY: these calls neither allocate nor raise, because no value is converted. Lua does not move or change a
        // string, and does not free one that is on the stack.
        unsafe {
            match ffi::lua_type(self.state, index) {
                ffi::LUA_TBOOLEAN => Item::Boolean(ffi::lua_toboolean(self.state, index) != 0),
                ffi::LUA_TNUMBER => Item::Number(ffi::lua_tonumber(self.state, index)),
                ffi::LUA_TSTRING => {
                    let mut length = 0;
                    let start = ffi::lua_tolstring(self.state, index, &mut length);
                    Item::String(std::slice::from_raw_parts(start.cast(), length))
                }
                ffi::LUA_TTABLE => Item::Table(Table { stack: self, index }),
                _ => Item::Other,
            }
        }
    }

    /// Calls `read` with the top index and two free slots above it, and then frees them again.
    fn with_slots(self, read: impl FnOnce(c_int) -> mlua::Result<()>) -> mlua::Result<()> {
        // SAFETY: the state is valid for `'a`.
        let top = unsafe { ffi::lua_gettop(self.state) };
        let result = if top + 2 <= self.ceiling { read(top) } else { raise("stack overflow") };
        // SAFETY: this removes only what `read` has pushed.
        unsafe { ffi::lua_settop(self.state, top) };
        result
    }
}

/// The arguments of a [`function`].
pub(super) struct Arguments<'a> {
    stack: Stack<'a>,
    indexes: std::ops::Range<c_int>,
}

impl<'a> Iterator for Arguments<'a> {
    type Item = Item<'a>;

    fn next(&mut self) -> Option<Item<'a>> {
        // SAFETY: the arguments stay until the handler has returned.
        self.indexes.next().map(|index| unsafe { self.stack.item(index) })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.indexes.size_hint()
    }
}

impl ExactSizeIterator for Arguments<'_> {}

/// A table on the stack.
#[derive(Clone, Copy)]
pub(super) struct Table<'a> {
    stack: Stack<'a>,
    index: c_int,
}

impl Table<'_> {
    /// Visits each key and its value.
    pub(super) fn for_each(
        self,
        mut visit: impl FnMut(Item<'_>, Item<'_>) -> mlua::Result<()>,
    ) -> mlua::Result<()> {
        let Table { stack, index } = self;
        // SAFETY: `lua_next` raises only for a key that the table lacks, and `visit` can change neither the table nor the
        // two slots. It cannot keep their items.
        stack.with_slots(|top| unsafe {
            ffi::lua_pushnil(stack.state);
            while ffi::lua_next(stack.state, index) != 0 {
                visit(stack.item(top + 1), stack.item(top + 2))?;
                ffi::lua_settop(stack.state, top + 1);
            }
            Ok(())
        })
    }

    /// Visits the values of the keys from 1 to `count`.
    pub(super) fn for_each_item(
        self,
        count: c_int,
        mut visit: impl FnMut(Item<'_>) -> mlua::Result<()>,
    ) -> mlua::Result<()> {
        let Table { stack, index } = self;
        // SAFETY: `lua_rawgeti` does not raise, and `visit` cannot keep the item.
        stack.with_slots(|top| unsafe {
            for key in 1..=count {
                ffi::lua_rawgeti(stack.state, index, key.into());
                visit(stack.item(top + 1))?;
                ffi::lua_settop(stack.state, top);
            }
            Ok(())
        })
    }
}

/// Creates an array of each list's strings, in one protected call. Lua stores equal strings once.
pub(super) fn arrays<R: FromLuaMulti>(lua: &Lua, lists: &[&[Bytes]; 2]) -> mlua::Result<R> {
    // SAFETY: the call has `LUA_MINSTACK` free slots, and uses three. The closure holds only references, and does not panic.
    unsafe {
        lua.exec_raw((), |state| {
            for list in lists {
                let count = c_int::try_from(list.len()).unwrap_or(c_int::MAX);
                ffi::lua_createtable(state, count, 0);
                for (key, item) in (1..=count).zip(*list) {
                    ffi::lua_pushlstring_(state, item.as_ptr().cast(), item.len());
                    ffi::lua_rawseti_(state, -2, key);
                }
            }
        })
    }
}

/// One value of [`Values`]. The contents of a table follow it.
#[derive(Clone, Copy)]
pub(super) enum Token {
    Nil,
    Boolean(bool),
    Number(f64),
    /// The next so many bytes. See [`Values::string`].
    String(usize),
    /// A table of so many items, which is allocated at that size.
    Array(usize),
    /// Like `Array`, but it grows. If some items are nil, its length differs.
    GrownArray(usize),
    /// A table of so many keys, each followed by its value.
    Map(usize),
}

/// Lua values that have yet to be created. They are created recursively, so their depth must be bounded.
#[derive(Default)]
pub(super) struct Values {
    tokens: Vec<Token>,
    strings: Vec<u8>,
}

impl Values {
    pub(super) fn add(&mut self, token: Token) {
        self.tokens.push(token);
    }

    pub(super) fn string(&mut self, bytes: impl AsRef<[u8]>) {
        self.strings.extend_from_slice(bytes.as_ref());
        self.add(Token::String(bytes.as_ref().len()));
    }

    /// The size without the strings. Lua needs as much for the slots of tables.
    pub(super) fn slot_bytes(&self) -> usize {
        size_of_val(&self.tokens[..])
    }

    /// Empties the buffers, and frees large ones.
    fn clear(&mut self) {
        self.tokens.clear();
        self.strings.clear();
        self.tokens.shrink_to(1 << 10);
        self.strings.shrink_to(16 << 10);
    }

    /// Creates the values in one protected call.
    pub(super) fn create<R: FromLuaMulti>(&self, lua: &Lua) -> mlua::Result<R> {
        // SAFETY: the closure holds only a reference, and does not panic.
        unsafe { lua.exec_raw((), |state| self.push_all(state)) }
    }

    /// # Safety
    /// As for [`push`].
    unsafe fn push_all(&self, state: *mut lua_State) {
        let (mut tokens, mut strings) = (&self.tokens[..], &self.strings[..]);
        while !tokens.is_empty() {
            // SAFETY: the caller's promise. This frame holds only references.
            unsafe { push(state, &mut tokens, &mut strings) };
        }
    }
}

/// Pushes exactly one value, which is nil if the tokens have run out.
///
/// # Safety
/// The state must be in a protected call, and the frames since then must have no destructors.
unsafe fn push(state: *mut lua_State, tokens: &mut &[Token], strings: &mut &[u8]) {
    // SAFETY: each call first reserves a slot for its one value. Nothing here has a destructor or panics.
    unsafe {
        if ffi::lua_checkstack(state, 1) == 0 {
            // No caller has as many values as Lua allows, so the stack is full and could not grow. The top slot is reused
            // for the words in which `pcall` reports that.
            ffi::lua_pop(state, 1);
            ffi::lua_pushliteral(state, c"not enough memory");
            ffi::lua_error(state);
        }
        match tokens.split_off_first().copied().unwrap_or(Token::Nil) {
            Token::Nil => ffi::lua_pushnil(state),
            Token::Boolean(is_true) => ffi::lua_pushboolean(state, is_true.into()),
            Token::Number(number) => ffi::lua_pushnumber(state, number),
            Token::String(length) => {
                let bytes = strings.split_off(..length).unwrap_or(b"");
                ffi::lua_pushlstring_(state, bytes.as_ptr().cast(), bytes.len());
            }
            token @ (Token::Array(count) | Token::GrownArray(count)) => {
                let count = c_int::try_from(count).unwrap_or(c_int::MAX);
                ffi::lua_createtable(state, if let Token::Array(_) = token { count } else { 0 }, 0);
                for key in 1..=count {
                    push(state, tokens, strings);
                    ffi::lua_rawseti_(state, -2, key);
                }
            }
            Token::Map(count) => {
                ffi::lua_createtable(state, 0, 0);
                for _ in 0..count {
                    push(state, tokens, strings);
                    push(state, tokens, strings);
                    ffi::lua_rawset(state, -3);
                }
            }
        }
    }
}
