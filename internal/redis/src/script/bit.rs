//! The library `bit`: operations on signed 32-bit integers, as in LuaBitOp.

use mlua::{Lua, Table, Variadic};

pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let bit = lua.create_table()?;
    let unary = |name, apply: fn(i32) -> i32| {
        bit.set(name, lua.create_function(move |_, number| Ok(apply(to_bits(number))))?)
    };
    unary("tobit", |bits| bits)?;
    unary("bnot", |bits| !bits)?;
    unary("bswap", i32::swap_bytes)?;
    let fold = |name, apply: fn(i32, i32) -> i32| {
        let function = move |_: &Lua, (first, rest): (f64, Variadic<f64>)| {
            Ok(rest.into_iter().map(to_bits).fold(to_bits(first), apply))
        };
        bit.set(name, lua.create_function(function)?)
    };
    fold("band", |a, b| a & b)?;
    fold("bor", |a, b| a | b)?;
    fold("bxor", |a, b| a ^ b)?;
    let shift = |name, apply: fn(i32, u32) -> i32| {
        let function =
            move |_: &Lua, (number, by)| Ok(apply(to_bits(number), to_bits(by) as u32 % 32));
        bit.set(name, lua.create_function(function)?)
    };
    shift("lshift", |bits, by| bits << by)?;
    shift("rshift", |bits, by| (bits as u32 >> by) as i32)?;
    shift("arshift", |bits, by| bits >> by)?;
    shift("rol", i32::rotate_left)?;
    shift("ror", i32::rotate_right)?;
    bit.set("tohex", lua.create_function(|_, (number, digits)| Ok(to_hex(number, digits)))?)?;
    Ok(bit)
}

/// Rounds to the nearest integer, modulo 2^32. Adding 2^52 + 2^51 moves that into the low bits of the mantissa.
fn to_bits(number: f64) -> i32 {
    (number + 6_755_399_441_055_744.0).to_bits() as i32
}

/// A negative number of digits asks for upper case.
fn to_hex(number: f64, digits: Option<f64>) -> String {
    let digits = digits.map_or(8, to_bits);
    let text =
        format!("{:08x}", to_bits(number)).split_off(8 - digits.unsigned_abs().min(8) as usize);
    if digits < 0 { text.to_ascii_uppercase() } else { text }
}
