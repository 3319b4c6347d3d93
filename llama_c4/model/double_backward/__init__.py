"""Operations with closed-form second derivatives, for Hessian-vector products."""
