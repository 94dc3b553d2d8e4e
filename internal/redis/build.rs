//! Compiles Lua 5.1 from the `lua-src` crate, with the string hash of `lua/whole_string_hash.h`.

fn main() {
    let flags = std::env::var("CFLAGS").unwrap_or_default();
    #[expect(unsafe_code, reason = "lua-src takes compiler flags only from the environment")]
    // SAFETY: no other thread has been started.
    unsafe {
        std::env::set_var("CFLAGS", flags + " -Ilua -DLUA_USER_H=<whole_string_hash.h>");
    }
    let lua = lua_src::Build::new().opt_level("2").build(lua_src::Lua51);
    println!("cargo::rerun-if-changed=lua");
    println!("cargo::rustc-link-search=native={}", lua.lib_dir().display());
    // mlua follows this crate on the linker's command line, so the linker does not yet know what it needs.
    for library in lua.libs() {
        println!("cargo::rustc-link-lib=static:+whole-archive={library}");
    }
}
