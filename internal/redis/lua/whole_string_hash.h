/*
 * Makes Lua 5.1 hash all of a string. It samples at most 32 bytes by itself, so that similar strings, such as JSON
 * documents, share one chain of its string table and take quadratic time.
 *
 * lua.h includes this file as LUA_USER_H. In lstring.c, it takes over the name luaS_newlstr.
 */
#ifdef lstring_c

#include <stdint.h>

/* lua.h declares these only after this file. */
typedef LUA_NUMBER lua_Number;
typedef struct lua_Debug lua_Debug;
typedef void (*lua_Hook)(lua_State *, lua_Debug *);

#include "lstring.h"

static TString *newlstr(lua_State *, const char *, size_t, unsigned int);
TString *flaredb_intern_sampled(lua_State *, const char *, size_t);

static uint64_t mix(uint64_t state, const char *bytes) {
  uint64_t word;
  memcpy(&word, bytes, sizeof word);
  state = (state ^ word) * UINT64_C(0x9e3779b97f4a7c15);
  return state ^ (state >> 32);
}

TString *luaS_newlstr(lua_State *lua, const char *text, size_t length) {
  /* Lua reads all of a short string. Its hash decides the order of `pairs`, which must match that of Redis. */
  if (length < 32) return flaredb_intern_sampled(lua, text, length);

  uint64_t state = length;
  for (size_t at = 0; at + 8 < length; at += 8) state = mix(state, text + at);
  unsigned int hash = (unsigned int)mix(mix(state, text + length - 8), text);

  global_State *global = G(lua);
  GCObject *known = global->strt.hash[lmod(hash, global->strt.size)];
  while (known && (known->ts.tsv.hash != hash || known->ts.tsv.len != length || memcmp(getstr(&known->ts), text, length)))
    known = known->gch.next;
  if (!known) return newlstr(lua, text, length, hash);
  /* The collector may be about to free it. */
  if (isdead(global, known)) changewhite(known);
  return &known->ts;
}

#define luaS_newlstr flaredb_intern_sampled

#endif
