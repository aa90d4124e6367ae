'use strict';
// Checks of the caller's arguments. A misspelled option or a value that JSON drops would silently skip a limit.

const MAX_TIMER_MS = 2 ** 31 - 1;

/** Throws unless `options` is an object whose keys are all among `names`. */
function checkOptions(options, names) {
  if (typeof options !== 'object' || options === null) throw new TypeError('options must be an object');
  for (const name in options) {
    if (!names.includes(name)) throw new TypeError(`unknown option "${name}"; expected one of ${names.join(', ')}`);
  }
}

/** Throws unless `value` is a number of milliseconds from `min` to the longest delay of a timer. */
function checkMilliseconds(name, value, min) {
  if (typeof value !== 'number' || !(value >= min && value <= MAX_TIMER_MS)) {
    throw new TypeError(`${name} must be a number from ${min} to ${MAX_TIMER_MS}`);
  }
}

/** Returns the attributes that are present, in a form that survives `JSON.stringify`. */
function presentAttributes(attributes) {
  // This also rejects a Map and a promise, which would serialise as no attributes.
  if (Object.prototype.toString.call(attributes) !== '[object Object]') {
    throw new TypeError('attributes must be an object, such as { user: 42 }');
  }
  const present = {};
  for (const name of Object.keys(attributes)) {
    const value = attributes[name];
    if (typeof value === 'string' || typeof value === 'boolean' || Number.isFinite(value)) present[name] = value;
    else if (typeof value === 'bigint') present[name] = String(value);
    else if (value !== null && value !== undefined) {
      throw new TypeError(`attribute "${name}" must be a string, a finite number or a boolean`);
    }
  }
  return present;
}

module.exports = { MAX_TIMER_MS, checkMilliseconds, checkOptions, presentAttributes };
