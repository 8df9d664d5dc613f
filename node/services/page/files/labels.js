// The labels that the page gives to options.

import { capitalize } from './show.js';

const ACRONYMS = /\b(api|csv|gcs|http|id|json|s3|sas|sftp|sql|ssh|tls|ttl|url)(s?)\b/g;
const LABELS = {
  add_fields: 'Fields to add',
  auth: 'Authentication',
  config: 'Settings',
  file_field: 'Column for the file name',
  has_more: 'Path of the “more pages” flag',
  infer: 'Infer types',
  max_bytes: 'Maximum size in bytes',
  min_age: 'Minimum age',
  next: 'Path of the next page',
  null: 'Texts that mean null',
  on_delete: 'Deleted rows',
  params: 'Query parameters',
  quotechar: 'Quote character',
  records: 'Rows',
  replace_by: 'Replace by column',
  streams: 'Tables',
  tls: 'Encryption (TLS)',
};

/** Turn the name of an option into a label: `token_url` becomes "Token URL". */
export function formatLabel(name) {
  if (Object.hasOwn(LABELS, name)) return LABELS[name];
  const words = name.replace(/([a-z])([A-Z])/g, '$1 $2').replace(/[_-]+/g, ' ').toLowerCase();
  return capitalize(words.replace(ACRONYMS, (_, acronym, plural) => acronym.toUpperCase() + plural));
}
