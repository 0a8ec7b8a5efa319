import js from '@eslint/js';
import globals from 'globals';

export default [
  {ignores: ['web/vendor']},
  js.configs.recommended,
  {
    languageOptions: {globals: globals.browser},
    rules: {eqeqeq: 'error', 'prefer-const': ['error', {destructuring: 'all'}], 'no-unused-vars': ['error', {varsIgnorePattern: '^_'}]},
  },
  {files: ['*.js'], languageOptions: {globals: globals.node}},
];
