// The role of the signed-in user. Views use it to hide what the API would refuse.

const ROLES = ['viewer', 'operator', 'admin'];
let current = 'viewer';

/** Remember the role that the API reports for this session. */
export const setRole = (role) => {
  current = role;
};

/** Check whether the user has at least this role: 'operator' or 'admin'. */
export const hasRole = (role) => ROLES.indexOf(current) >= ROLES.indexOf(role);
